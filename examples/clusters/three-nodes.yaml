# One directory on each of three nodes. See docs/how-to/choose-disks.md.
apiVersion: operator.curve.io/v1
kind: CurveCluster
metadata:
  name: curve
  namespace: curve-system
spec:
  metaserver: {}  # Needed only for shared file systems.
  storage:
    nodes: [{name: node-1}, {name: node-2}, {name: node-3}]
    directories:
    - path: /srv/curve
      size: 200Gi
