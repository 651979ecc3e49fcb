"""The metaserver, the daemon that stores and replicates the metadata of file systems.

It builds on `replica_server`, as the chunkserver does. Each copyset is a Raft group whose replicas apply the commands
of `fs.metadata` to their own RocksDB database.

- `main`, `daemon`, `config`: the program and its assembly.
- `service`: receives commands and queries on the data port. `lease_recall` notifies lease holders.
- `cache_holders`: delays the reply to a change until other mounts have invalidated their kernels' caches.
  `cached_inodes` tracks what each of them may have cached.
- `lock_queues`: serves blocking lock requests in order.
- `state_machine`, `raft_snapshot`, `replica_store`: a replica, its transfer to another member, and its directory.
- `kv_store`: the RocksDB wrapper. `deferred_writes` and `disk_full` handle a full disk.
- `admission`: refuses requests while a disk is short of space. `member_disks` knows how full the disks of a copyset
  are, and `pressure` has the limits for large quota directories.
- `exports`, `inventory`: support for `curve fs dump` and restoring the MDS.
"""
