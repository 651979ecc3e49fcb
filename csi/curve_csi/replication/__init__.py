"""Connect PVCs to the replications of the snapshotclone service, as the CurveReplications in Curve's namespace ask.

A PVC at the standby stays Pending, because `guard` refuses to provision it. After the promotion, the same CreateVolume
call returns the replicated volume, or restores a backup of a shared one. The provisioner thus writes each
PersistentVolume to fit its PVC, and there is no race between static and dynamic binding. `guard` reads only the
resources' status, so other PVCs do not depend on the snapshotclone service.

Kubernetes can bind a PVC to another volume, or delete it, without asking the driver. Two admission policies prevent
that, in charts/curve/templates/csi/replication-policies.yaml. They read the same status.

These modules decide without I/O:

- `assessment` computes the state of each PVC, from `claims` and `claim_case`, with `bound_claims` and `unbound_claims`.
- `provisioning` reads those states for `guard`, and `description` passes the PVCs on to the other site.
- `requests` decides the steps of a promotion, demotion or drill.

`reconcile` runs one round, using `observe`, `backup_search` and `request_runner`. `drills` makes and removes the clones
of drills, and `controller` runs them in the elected process. There is no finalizer: the controller deletes a
replication when it finds that its resource is gone.
"""
