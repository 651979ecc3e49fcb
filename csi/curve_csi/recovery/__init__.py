"""Automatic recovery of pods and volumes after node failures. It runs in every replica of the CSI controller.

`controller` runs these loops independently:

- `lost_nodes` fences a failed node at the storage, and then lets Kubernetes move its pods.
- `dead_mounts` recreates pods whose mounts were fenced.
- `broken_volumes` recreates pods whose file system has become read-only or has shut down.
- `orphaned_attachments` releases volumes whose VolumeAttachment was removed by force.
- `refusals` reports the databases that two nodes try to open, and frees those and shared ReadWriteOnce PVCs from a
  failed node.
- `claim_labels` keeps the name of each volume's PVC up to date for metrics.

Their inputs are the MDS's list of what each node holds (`node_inventory`), the kubelets' Leases (`kubelet_leases`) and
other Kubernetes objects (`kube_objects`). `pod_policy` decides what happens to each pod, and performs no I/O.

A pod is force-deleted only after its volumes have been fenced. Every step is idempotent, so the replicas need no leader
election.
"""
