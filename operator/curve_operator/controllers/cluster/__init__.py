"""The controller for `CurveCluster` resources.

`reconcile` runs four steps in order:

1. `observe` reads the Kubernetes objects and queries the MDS and etcd.
2. `plan` compares the observed state with the spec and returns actions. It performs no I/O. If they stop pods,
   `admission` asks the API server whether it would accept their successors.
3. `apply` executes the actions, with `write_secrets` for those that generate keys.
4. `status` computes the resource's status, with `health` and `disk_status`.

No progress is kept in memory. Each reconcile derives the next step from the observed state, so the operator can be
stopped at any point.

`parse_spec` converts the resource to `ClusterSettings`. `dependents` and `path_conflicts` add to the observed state.
The remaining modules each plan one concern: `secrets` and `etcd_ca` (certificates and keys), `replacement` with
`renaming`, `confirmation` and `deadline` (new keys after a leak), `tls_mode`, `backup`, `earlier_data`,
`image_checks`, `etcd_cleanup`, `deletion_blockers` and `deletion`.
"""
