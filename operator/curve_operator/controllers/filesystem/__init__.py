"""The controller for `CurveFilesystem` resources.

`reconcile` runs the same steps as the cluster controller: `observe`, `plan`, `apply` and `status`. `settings` parses
the spec, `observed` defines the observed state, and `actions` defines the calls to the MDS.

A file system keeps its data in one of three kinds of object store:

- An S3 bucket, for which the operator creates nothing.
- Two object servers on a block volume of the cluster (`objectserver_ha`, `store_volume`, `store_volume_client`).
- One object server on a PersistentVolumeClaim (`objectserver_on_pvc`).

The controller never creates an empty file system or store in place of one that was lost, because that would hide the
loss. `adoption` covers file systems that a metadata restore has found, and `deletion` plans the teardown.
"""
