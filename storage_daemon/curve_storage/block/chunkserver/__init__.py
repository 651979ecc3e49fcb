"""The chunkserver: one process per disk, block data of many copysets on one raft host.

Bottom to top: `pool`, `chunk_file`, `chunk_directory` (bytes on the disk); `writers`,
`commands`, `copyset_meta`, `copyset`, `snapshot` (one replicated state machine); `repair`, `scrub`;
`service` (the data port); `daemon`, `main` (the process). `curve_storage.replica_server` has the rest.
"""
