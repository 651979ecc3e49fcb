# A trial cluster on one node, with reduced CPU requests. See docs/how-to/choose-disks.md.
apiVersion: operator.curve.io/v1
kind: CurveCluster
metadata:
  name: curve
  namespace: curve-system
spec:
  etcd:
    resources: {requests: {cpu: 20m}}
  mds:
    resources: {requests: {cpu: 30m}}
  metaserver:
    resources: {requests: {cpu: 40m}}
  storage:
    nodeSelector: {}  # Selects all nodes.
    directories:
    - {path: /var/lib/curve/disk0, size: 20Gi}
    - {path: /var/lib/curve/disk1, size: 20Gi}
    - {path: /var/lib/curve/disk2, size: 20Gi}
