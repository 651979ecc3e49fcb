"""The deterministic state machine of a metadata partition.

This package implements the file system's semantics on top of an ordered key-value store. It performs no I/O and uses no
clock or randomness of its own. Metaservers run it on their database. A mount runs the same code on its in-memory copy
of leased inodes, so both get the same result for the same command.

Each command gets a fresh `Partition`, which buffers its changes. If the command fails, they are discarded.

- `commands`, `queries`: the entry points. Requests are passed to the modules in `ops`, commands by way of `dispatch`.
- `partition`, `state`, `keys`: one request's view of the store, the partition's own state, and the key layout.
- `promises`: the parts of a quota that are set aside for mounts.
- `sessions`: exactly-once execution of a mount's commands.
- `dump_import`: the logic of `curve fs import`.
- `consistency`, `space_check`: the logic of `curve fs fsck`. `traversal` reads whole partitions, for it and others.

These terms are used throughout:

- A *partition* is the part of a file system's metadata that one Raft group replicates.
- A *quota directory* is a directory directly below the root with limits of its own. Each shared PVC is one.
- A *slice* maps a written range of a file to its data, which is in objects or *inline*, in the metadata itself.
- A *session* is the record of one mount, or of one maintenance worker or command.
- The *partition's clock* counts milliseconds. Only commands advance it, so all replicas agree on it.
"""
