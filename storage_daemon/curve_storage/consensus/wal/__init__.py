"""The write-ahead log (WAL) that all Raft groups of a process share.

The records of all groups are appended to one sequence of preallocated segment files and written in batches, so that one
sync covers many groups. A batch is written only after the previous one is durable. Recovery relies on this to
distinguish a torn final write from corruption.

Segments are reclaimed oldest first, once the checkpoints of all groups cover their entries. Each segment starts with
the state of every group, so nothing else is lost with the older ones. If a single group still needs old entries, they
are rewritten at the end of the WAL.

- `record` and `group_state`: the on-disk format.
- `disk`, `segment` and `segment_pool`: file operations, segments, and the pool of their files.
- `group_index`: each group's hard state and the positions of its entries.
- `appender`, `relocation`, `reclamation` and `shared_log`: the layers of the class `shared_log.SharedLog`.
- `recovery`, `replay` and `segment_reader`: read the segments at startup.
- `writer`: writes the batches, on the event loop or in a thread.
"""
