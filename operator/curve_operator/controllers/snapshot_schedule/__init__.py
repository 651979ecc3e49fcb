"""Create and delete the VolumeSnapshots of CurveSnapshotSchedules.

`reconcile` carries out the schedules. `plan` decides what to do about what is `observed`, with the help of `timetable`
for cron expressions, `runs` for new snapshots and `retention` for old ones. `defaults` creates a schedule for the PVCs
that no other one backs up. `holds` pauses all expiry after a rescue.

`sweeps` expires the snapshots whose schedule or namespace is gone. `abandoned` decides about them, from the state that
is kept on their `contents`. Only `reconcile`, `defaults`, `sweeps` and `kube_objects` perform I/O.
"""
