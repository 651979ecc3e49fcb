# A cluster that can back up its volumes to S3. See docs/how-to/back-up-volumes.md.
apiVersion: operator.curve.io/v1
kind: CurveCluster
metadata:
  name: curve
  namespace: curve-system
spec:
  snapShotClone:
    bytesPerSecond: 64Mi
    s3:
      bucket: backups
      path: curve
      endpoint: https://s3.example.com
      secretRef: {name: backup-keys}  # Contains AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  metaserver: {}  # Needed only for shared file systems.
  storage:
    nodeSelector: {}  # Selects all nodes.
    directories:
    - percentage: 50
