# A backup of the cluster in cluster.yaml. It creates a VolumeSnapshot of the same name.
apiVersion: postgresql.cnpg.io/v1
kind: Backup
metadata:
  name: orders-backup
spec:
  method: volumeSnapshot
  cluster:
    name: orders
