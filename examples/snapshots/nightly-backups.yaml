# Back up the PVCs with the label backup=nightly at another time than the default schedule, which then skips them.
# See docs/how-to/back-up.md#back-up-pvcs-every-night.
apiVersion: operator.curve.io/v1
kind: CurveSnapshotSchedule
metadata:
  name: nightly
spec:
  schedule: "30 1 * * *"
  timeZone: Europe/Berlin
  selector:
    matchLabels: {backup: nightly}
  # Shared PVCs get the companion of this class, curve-fs-backup.
  volumeSnapshotClassName: curve-backup
  keep: 14
