"""CurveFS, a POSIX file system that many nodes can mount at the same time through FUSE.

Metadata is replicated with Raft on metaservers. File data is stored as immutable objects in an object store, which is
S3, a directory or Curve's own object server. A write uploads its objects first and then commits slices that refer to
them, so the metadata never points to data that does not exist.

- `protocol`: the data model, the requests and the dump format.
- `metadata`: the deterministic state machine of a partition. `metaserver` is the daemon that replicates it.
- `client`: the logic of a mount, with staging, caching and write-behind. `mount` connects it to FUSE.
- `admin`: creating, deleting, exporting and checking file systems, and setting quotas.
- `maintenance`: compaction and garbage collection. `worker` is the daemon that runs them in the background.
- `snapshots`: snapshots, restores and clones.
- `objectserver`: an object store for clusters without S3.
"""
