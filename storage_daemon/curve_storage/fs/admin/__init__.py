"""Administrative operations on file systems, for the CLI, the operator and the CSI driver.

Except for `warmup`, they talk to the MDS, the metaservers and the object store directly, and need no mount.

- `lifecycle`: create and delete file systems, and change their object store settings.
- `quotas`: manage quota directories. `space`: report what occupies the object store.
- `partitions`, `referrals`: add metadata partitions, and assign the names in the root directory to them.
- `stores`: add object stores, and start and cancel their drains.
- `paths`, `snapshot_list`: find files by their paths, and list the snapshots.
- `dump`, `dump_importer`: export and import the metadata.
- `fsck`, `marker_repair`: check a file system, and recreate the marker object of a store.
- `eviction`, `lock_holders`: end a mount from outside, and find out which mounts hold a file's locks.
- `warmup`: load files into the disk cache of a mount.
"""
