# A new cluster from the VolumeSnapshot that backup.yaml has created.
apiVersion: postgresql.cnpg.io/v1
kind: Cluster
metadata:
  name: recovered
spec:
  instances: 1
  imageName: registry.example.com/curve-postgres:17
  resources:
    requests: {cpu: 100m, memory: 512Mi}
  storage:
    storageClass: curve-block-xfs
    size: 20Gi
  bootstrap:
    recovery:
      volumeSnapshots:
        storage: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: orders-backup}
