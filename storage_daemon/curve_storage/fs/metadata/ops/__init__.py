"""The file system operations of the metadata state machine, one module per subject.

Each operation reads and changes a `Partition`. It reports a POSIX error by raising OSError, which discards its changes.

- `directories`, `attributes`, `acl`, `slices`, `locks`: names, attributes, file content and locks.
- `quotas`, `reservations`: quota directories, and quota that is set aside for staged writes.
- `leases`, `journaled`: exclusive access by one mount, and the commands that it may then apply locally.
- `read_leases`: shared access, under which mounts cache what they have read.
- `gc`: removal of unlinked inodes and unreferenced objects.
- `trash`, `trash_entries`: removed files and quota directories that can still be restored.
- `snapshot_catalog`, `snapshot_pages`, `restores`, `sharing`: snapshots, clones and the objects that they share.
- `referrals`, `other_partitions`: the names and the usage that belong to the file system's other partitions.
- `stores`: the table of object stores, and the search for files to move to the cold store.
- `compaction`, `space`: replacing fragmented slices, and sharing the free space of the object store.
"""
