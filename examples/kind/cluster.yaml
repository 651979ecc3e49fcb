# The kind cluster that `make kind` creates. See docs/how-to/platforms.md.
apiVersion: kind.x-k8s.io/v1alpha4
kind: Cluster
nodes:
- role: control-plane
# A node's own /dev is a copy from its start, in which new loop devices would not appear.
- &worker
  role: worker
  extraMounts:
  - {hostPath: /dev, containerPath: /dev}
- *worker
- *worker
