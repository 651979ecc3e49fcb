"""The replicated state machine of a copyset, with its checkpoints and Raft snapshots.

All replicas must make the same decision for every command, so decisions depend only on replicated state. Local
conditions, such as a full disk or a corrupt block, affect only where this replica keeps the data.

- `state_machine`: a replica and its checkpoints.
- `replicated_state`, `commands`: the outcome of each command of the Raft log.
- `writer_table`, `allocations`: fencing, duplicate detection and the ownership of chunks.
- `layer_table`, `layer_stack`, `layer_moves`, `layer_commands`, `volume_cuts`, `holds`: snapshots and clones.
- `piece_versions`: when each 256 KiB of a chunk last changed, so that a backup reads only the changes.
- `replica_files`, `chunk_directory`: the replica's chunk files, and the changes to them.
- `file_opener`, `open_files`: opening those files in threads, and limiting how many are open.
- `file_supply`: waiting until another file can be opened or created without a sync.
- `deferred_writes`, `missing_data`: writes for which there is no space yet, and data that must come from a peer.
- `external_payloads`, `entry_effects`: large writes that go straight to their chunk file, and not through the log.
- `checkpoint`, `change_index`: the files that a checkpoint writes next to the chunks.
- `raft_snapshot_source`, `raft_snapshot_delta`: sending a full or incremental copy to another replica.
- `raft_snapshot_sink`, `raft_snapshot_incoming`, `raft_snapshot_space`, `raft_snapshot_merge`: receiving one.
- `registry`: all replicas on one disk.

These terms occur throughout the package:

- A *checkpoint* syncs a replica's files, so that the log up to its index need not be replayed after a crash.
- A *Raft snapshot* is a copy of a whole replica for another member. It is unrelated to the snapshots of a volume.
- `sn` is a volume's snapshot sequence number. Taking a snapshot raises it, and every write carries it.
- `seq` is the number of a writer's request, with which a retry is recognized.
- A *mask* is a set of a chunk's 4 KiB blocks as an integer, in which bit `b` stands for block `b`.
- A *bad* block is corrupt or absent on this replica, and must be fetched from another one.
"""
