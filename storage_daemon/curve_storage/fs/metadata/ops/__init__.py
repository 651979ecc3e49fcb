"""The file system operations of the metadata state machine, one module per subject.

Each operation reads and changes a `Partition`. It reports a POSIX error by raising OSError, which discards its changes.

- `directories`, `attributes`, `acl`, `locks`: names, attributes and locks.
- `content`: writes, truncation and fallocate(2), on top of `slices`, `zeroing`, `preallocation` and `file_charges`.
- `compaction`: replacing fragmented slices.
- `quotas`, `reservations`: quota directories, and quota that is set aside for staged writes.
- `leases`, `journaled`, `journal_replay`: write leases, the commands that their holder may apply locally, and their
  later replay on the metaservers. `lease_ahead`: leasing the inodes that a mount will need next.
- `delegations`: the one mount that may delay its writes to a file, and grant its locks.
- `read_leases`: shared access, under which mounts cache what they have read.
- `exclusive_access`: the one mount that may give a directory to pods for writing.
- `gc`: garbage collection, which works through the queues `unlinked_inodes` and `garbage_slices`.
- `trash`, `trash_entries`: removed files and quota directories that can still be restored.
- `snapshot_catalog`, `snapshot_pages`, `restores`, `sharing`: snapshots, clones and the objects that they share.
- `captured_slices`: the data that files remove while a snapshot is being taken.
- `referrals`, `other_partitions`: the names and the usage that belong to the file system's other partitions.
- `stores`: the table of object stores, and the search for files to move to the cold store.
- `store_space`, `reclaimable`, `space_reports`: how much of the object store is free, and how much can be freed.
- `write_budgets`, `snapshot_overuse`, `snapshot_space`: what keeps one quota directory from filling the store.
- `store_shortage`, `trash_shares`, `tenant_trash`: whose trash is purged when the store is short of space.
"""
