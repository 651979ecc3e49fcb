"""The checks of `disks`, `copysets` and `local_pools` that `curve_storage.mds.health` combines.

Each check returns a `reason.HealthReason` for every problem that it finds. This package performs no I/O.
"""
