# A PVC with the content of the backup in shared-backup.yaml. See docs/how-to/restore-backups.md.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: uploads-from-backup
spec:
  accessModes: [ReadWriteMany]
  storageClassName: curve-fs
  resources:
    requests:
      storage: 5Gi
  dataSource:
    apiGroup: snapshot.storage.k8s.io
    kind: VolumeSnapshot
    name: uploads-backup
