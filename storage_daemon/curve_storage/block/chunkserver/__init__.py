"""The chunkserver: the daemon of one disk, which stores the chunks of many copysets.

A copyset is a Raft group that replicates a set of 16 MiB chunks. A write is acknowledged once a majority has it in the
write-ahead log (WAL). It is then applied to a chunk file in the page cache, and a periodic checkpoint makes the chunk
files durable. Every 4 KiB block has a checksum, and a block that fails verification is fetched from another replica.

- `disk`: the chunk file format and the pool of preallocated files.
- `copyset`: the replicated state machine, its checkpoints and its Raft snapshots.
- `integrity`: verified reads, repair and scrubbing.
- `space`: what happens when this disk or a peer's disk is full, and how the space of snapshots is reclaimed.
- `service`, `read_handlers`, `write_handlers`, `handler_context`, `messages`: the data-plane request handlers.
- `replica_read_handlers`, `read_leases`, `leader_client`: the reads that clients send to their nearest replica.
- `snapshot_service`, `changed_blocks`: the requests for snapshots, clones and incremental backups.
- `ticket_service`, `ticket_revocations`: the direct reads of file system mounts.
- `write_ticket_service`: their direct writes. `ticket_checks` has what both services share.
- `store`, `statistics`, `metrics`, `inventory`: what the chunkserver reports to the MDS and to Prometheus.
- `file_report`: decodes a file for `curve chunk show`.
- `processes`: several processes for one fast disk.
- `config`, `daemon`, `main`: the process.

Registration, heartbeats and the lifecycle of replicas are in `curve_storage.replica_server`, which the metaserver
shares.
"""
