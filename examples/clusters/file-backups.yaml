# A cluster without block volumes that can back up its shared files to S3. See docs/how-to/manage-backups.md#shared-files.
apiVersion: operator.curve.io/v1
kind: CurveCluster
metadata:
  name: curve
  namespace: curve-system
spec:
  nodes: [node-1, node-2, node-3]
  metaserver: {}
  snapShotClone:
    # This ServiceAccount has a workload identity for the bucket below and for the buckets of the file systems.
    serviceAccountName: backups
  backup:
    s3:
      bucket: backups
      region: eu-west-1
  encryption:
    secretName: curve-keys  # See docs/how-to/encrypt-data.md#encrypt-backups.
