# A snapshot of one member of the release "pg". See docs/how-to/postgresql.md.
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshot
metadata:
  name: pg-backup
spec:
  volumeSnapshotClassName: curve-snapshot
  source:
    persistentVolumeClaimName: data-pg-0
