"""The cluster connection, routing and retries that the block client and the file system client share.

A process has one `Cluster`. It asks the MDS which servers hold a copyset, and sends data-plane requests directly to
that copyset's Raft leader. Requests are retried through leader changes and restarts, and I/O continues with cached
routes while the MDS is unavailable.

- `config`, `node_certificate`: the client configuration and its TLS identity.
- `cluster`: the connection that a process's volumes and file systems share.
- `routing`, `peer_health`, `reachability`: copyset members and leaders, and which of them respond.
- `copyset_client`, `retry`: sending a request until it succeeds.
- `sequence`: the sequence numbers that make retried mutations apply exactly once.
- `stall_monitor`: reporting what stalled I/O is waiting for.
- `token_bucket`: rate limits.
- `backups`, `replications`: the client of the snapshotclone service, which makes backups and replicates volumes.
- `metadata_backup`: backup and restore of the cluster's metadata through the MDS.
"""
