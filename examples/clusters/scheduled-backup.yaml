# Hourly metadata backups, kept for two days. See docs/how-to/back-up.md.
apiVersion: operator.curve.io/v1
kind: CurveCluster
metadata:
  name: curve
  namespace: curve-system
spec:
  etcd:
    backup:
      schedule: "17 * * * *"
      keep: 48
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
