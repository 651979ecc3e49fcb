# A trial on one node. It preallocates 30 GiB, of which slightly less than 10 GiB is usable, and does not survive the
# loss of the node. See docs/how-to/platforms.md.
operator:
  replicas: 1
cluster:
  spec:
    etcd:
      resources: {requests: {cpu: 20m}}
    mds:
      resources: {requests: {cpu: 30m}}
    metaserver:
      resources: {requests: {cpu: 40m}}
      worker:
        resources: {requests: {cpu: 10m}}
    storage:
      # Three replicas need three directories.
      directories:
      - {path: /var/lib/curve/disk0, size: 10Gi}
      - {path: /var/lib/curve/disk1, size: 10Gi}
      - {path: /var/lib/curve/disk2, size: 10Gi}
  filesystem:
    spec:
      objectServer:
        size: 3Gi
        maxSize: 5Gi
        resources: {requests: {cpu: 30m}}
csi:
  controller:
    replicas: 1
