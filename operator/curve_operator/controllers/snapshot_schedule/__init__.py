"""Create and delete the VolumeSnapshots of CurveSnapshotSchedules.

`timetable` evaluates cron expressions, `retention` decides what has expired, and `plan` decides what to do. Only
`reconcile` performs I/O.
"""
