"""The CSI driver block.csi.curve.io: each PVC is a block volume that one node at a time may write to.

The `controller` service manages volumes at the MDS through `backend`. Publishing a volume to a node yields an attach
epoch, which fences all earlier nodes. The `node` service has the volume host attach the volume with that epoch, and
then formats, checks, mounts and resizes its file system (`staging`, `filesystem`, `mkfs`).
A device is formatted only if `blank_check` has proven that it holds no data.
The package `snapshots` adds snapshots, backups and clones. A raw
block volume may be shared between nodes, and its pods ask for write ownership through `ownership_api`.
`device_holder` keeps a raw device open while a pod has it. `trash` records what is needed to restore a deleted PVC.
`trim` discards the free space of staged file systems at the times that `trim_schedule` chooses.
`placement` has the rules of local volumes.

`volume_id`, `parameters`, `placement`, `io_limits`, `capabilities` and `limits` perform no I/O.
`driver` assembles the services.
"""
