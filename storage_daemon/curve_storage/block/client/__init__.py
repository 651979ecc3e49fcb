"""The block client, which turns reads and writes of a volume into chunk requests. Start with `volume.BlockVolume`.

The client caches no data. A write is durable on a majority of replicas when it completes, and is applied exactly once
even if it was retried.

- `volume`: the public interface.
- `shared_volume`: a volume that is attached to several nodes, one of which may write at a time.
- `session`: the writer's identity and capability token, which the MDS issues.
- `segment_map`, `segment_lookup`, `split`: the mapping from byte ranges to chunks.
- `range_lock`: ordering for writes of partial blocks.
- `cipher`: the encryption of blocks.
- `throttle`: IOPS and bandwidth limits.
- `restore_waiter`, `restore_writer`: the reading and the filling of a volume that is being restored.
- `snapshot_reader`: the data of a snapshot, and its changes since an earlier one.
- `corruption`: locating the blocks of which no replica is intact, and reading around them.
- `data_path`, `batching`: chunk requests, sent individually or in batches.
- `nearest_reads`, `read_index`, `replica_speed`: reads from the replica on this node or in its zone.
"""
