"""Multi-Raft consensus: many Raft groups in one process, which share a write-ahead log (WAL).

Each copyset of a chunkserver and each partition of a metaserver is one Raft group. The subpackages are layered, and
each imports only from those listed before it:

- `raft`: the Raft algorithm for one member of one group. It performs no I/O.
- `wal`: the WAL that all groups of a process share, so that one disk sync covers the writes of all of them.
- `multiraft`: the engine that connects all groups to the WAL and to their state machines. Its caller does the I/O.
- `host`: the event loop integration, with network transport, timers, checkpoints and Raft snapshot transfer.

`api` defines the interface between a host and its state machines, `config` the tunables, and `entry` the log entries.
`payloads` lets a state machine store large payloads itself instead of in the WAL, and `prefetcher` lets it
read from the disk in the background before entries are applied.

Two terms are easily confused. A checkpoint makes a state machine durable on the local disk, so that old log entries can
be discarded. A snapshot is the state that a leader streams to a member whose missing entries have been discarded.

"Dissertation" in these packages refers to Diego Ongaro, "Consensus: Bridging Theory and Practice" (2014).

A *member* is a server's replica in one group, and is identified by the server's ID. An *external* entry is one whose
payload the state machine has stored itself. A *stamp* is the leader's send time, which every reply echoes.
"""
