"""Create and delete the VolumeSnapshots of CurveSnapshotSchedules.

`timetable` evaluates cron expressions, `retention` decides what has expired, and `plan` decides what to do.
`abandoned` decides about the snapshots whose schedule or namespace is gone. Only `reconcile` performs I/O.
"""
