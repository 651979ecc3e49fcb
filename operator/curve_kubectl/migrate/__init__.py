"""`kubectl curve migrate`: move a PVC to another volume, and keep its name.

The old PersistentVolume is the *source*. A migration has four stages:

1. One update of the source records the migration in an annotation, sets the reclaim policy Retain, and reserves the
   source for a temporary PVC. The user's PVC becomes Lost. It still occupies its name, but no pod can start with it.
2. Once a new volume has been provisioned, a pod copies the source to it, and verifies the copy. The pod and its two
   temporary PVCs are in Curve's namespace, where the tenant's quotas, admission rules and permissions do not apply.
3. A second update of the source records the *destination*, which is the PersistentVolume that the PVC will have. It is
   the new volume or, if the migration is cancelled, the source itself. Of two concurrent commands, only one decides.
4. The destination is reserved for the PVC's name, and only then is the PVC deleted and created again. If a controller
   creates the PVC first, Kubernetes binds that one to the destination too.

If pods use the PVC, stage 1 leaves the source with it. A pod then makes a first pass while they run, and the source is
reserved for the temporary PVC when they have stopped. The last pass always has a new pod, which is created only when
`release` finds that no node has the source mounted any more.

`applications` groups the PVCs that `command` names by their workloads, and `placement` chooses the nodes of local
volumes. `coordinator` runs a `migrator` for each PVC, and stops and starts the workloads.

`state` has the request, the record and the observed objects. `plan` chooses the next of the `steps` without I/O,
through `stage_start`, `stage_copy`, `stage_switch` and `clean_up`, which use `checks`, `release` and `manifests`.
`source_kind` says what they may assume about the source. `migrator` observes and acts, and `copier` with `contents` is
the program of the pod.
"""
