# A backup of the PVC in shared-pvc.yaml. See docs/how-to/back-up.md.
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshot
metadata:
  name: uploads-backup
spec:
  volumeSnapshotClassName: curve-fs-backup
  source:
    persistentVolumeClaimName: uploads
