"""Create and delete the VolumeSnapshots of CurveSnapshotSchedules.

`timetable` evaluates cron expressions, and `plan` decides what to do. Only `reconcile` performs I/O.
"""
