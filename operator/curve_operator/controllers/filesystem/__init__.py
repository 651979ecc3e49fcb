"""The controller for `CurveFilesystem` resources.

`reconcile` runs the same steps as the cluster controller: `observe`, `plan`, `apply` and `status`. `settings` parses
the spec, `observed` defines the observed state, and `actions` defines the calls to the MDS.

A file system keeps its data in an S3 bucket, for which the operator creates nothing, or with two object servers on a
block volume of the cluster (`objectserver`, `store_volume`, `store_volume_client`).
`added_stores` decides on further stores, and `added_servers` plans the volume and pods of each.

The controller never creates an empty file system or store in place of one that was lost, because that would hide the
loss (`rejection`). `adoption` covers file systems that a metadata restore has found. `deletion` finds what blocks a
deletion, and `teardown` plans its steps.
"""
