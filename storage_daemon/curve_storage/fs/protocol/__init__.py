"""Types and formats that the metaservers and the file system clients share.

A file system is divided into partitions. Each partition is a range of inode numbers whose metadata is replicated by one
copyset (a Raft group) of metaservers. File data is stored in an object store, and the metadata refers to it through
slices. This package does no I/O of its own.

- `model`: inodes, slices, locks, quotas and their limits.
- `database_locks`: the locks of SQLite in WAL mode and of LMDB, which only one mount at a time may hold.
- `checksums`: the checksums of file data.
- `requests`: the commands and queries that clients send to a partition, and their replies.
- `snapshots`: the records of snapshots, and the items in which they store directory trees.
- `store_table`: the list of a file system's object stores, and the rules for changing it.
- `dump_format`: the `CURVEFS` file format, for metadata dumps.
- `warmup`: the requests that `curve fs warmup` sends to a mount.
"""
