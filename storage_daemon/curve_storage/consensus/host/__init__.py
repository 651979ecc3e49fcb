"""Connect the multi-Raft engine to the event loop, the network and the disk.

`raft_host.RaftHost` implements `consensus.api.ConsensusHost`. Its components reach it through `context`:

- `transport`, `codec`, `peers` and `incarnation`: the frames between processes, and the detection of dead peers.
- `append_batcher` and `follower_choice`: send small, sequential writes to the slower follower in batches.
- `ticker` and `flush_scheduler`: the timer of all groups, and when the engine runs.
- `proposal_limits`: how many proposals may be pending.
- `checkpointer`, `relocator`, `entry_rewriter` and `segment_preallocator`: keep space in the write-ahead log (WAL).
- `snapshot_sender`, `snapshot_rate_limit`, `snapshot_pins` and `snapshot_receiver`: Raft snapshot transfer.
- `payload_loader`: reads entries and their external payloads back for followers that lag.
- `disk_watchdog` and `metrics`: monitoring.

The engine is used only from the event loop's thread; other threads only perform file I/O. A failed WAL write or state
machine is fatal, and the host acknowledges nothing afterwards.
"""
