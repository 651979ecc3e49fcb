"""The deterministic state machine of a metadata partition.

This package implements the file system's semantics on top of an ordered key-value store. It performs no I/O and uses no
clock or randomness of its own. Metaservers run it on their database. A mount runs the same code on its in-memory copy
of leased inodes, so both get the same result for the same command.

Each command gets a fresh `Partition`, which buffers its changes. If the command fails, they are discarded.

- `commands`, `queries`: the entry points, which dispatch a request to the modules in `ops`.
- `partition`, `state`, `keys`: one request's view of the store, the partition's own state, and the key layout.
- `sessions`: exactly-once execution of a mount's commands.
- `dump_import`, `consistency`: the logic of `curve fs import` and `curve fs fsck`.
"""
