"""The CSI driver fs.csi.curve.io: each PVC is a directory of a shared file system that any node can mount.

The `controller` service creates a quota directory for each PVC through `backend`. Nothing is attached or staged.
Instead, `mount_access` reports to the MDS which nodes may mount which file system. The package `snapshots` adds
snapshots, backups and clones.

Each node has one FUSE mount per file system (`node_mounts`). The `node` service bind-mounts directories from it into
pods, and applies their fsGroup (`fs_group`). `exclusive_volumes` and its program `exclusive_xattr` keep a second node
from writing to a ReadWriteOnce volume. `volume_id`, `parameters` and `capabilities` perform no I/O, and `driver`
assembles the services.
"""
