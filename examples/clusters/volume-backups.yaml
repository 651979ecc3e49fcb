# A cluster that backs up its metadata and all its PVCs to S3. See docs/how-to/back-up.md.
apiVersion: operator.curve.io/v1
kind: CurveCluster
metadata:
  name: curve
  namespace: curve-system
spec:
  snapShotClone:
    bytesPerSecond: 64Mi
  backup:
    metadata: {intervalSeconds: 1800, keep: 96}  # By default, every hour, and the newest 48 are kept.
    defaultSchedule: {schedule: "0 3 * * *", timeZone: Europe/Berlin, keep: 30}  # By default, 02:00 UTC and 14.
    s3:
      bucket: backups
      path: curve
      endpoint: https://s3.example.com
      secretRef: {name: backup-keys}  # Contains AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  encryption:
    secretName: curve-keys  # See docs/how-to/encrypt-data.md#encrypt-backups.
  metaserver: {}  # Needed only for shared file systems.
  storage:
    nodeSelector: {}  # Selects all nodes.
    directories:
    - percentage: 50
