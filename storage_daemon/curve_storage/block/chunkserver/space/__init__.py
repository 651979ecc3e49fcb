"""Keep acknowledged writes safe when disks fill up.

A write is acknowledged before it is applied, so a replica cannot reject it for lack of space. Leaders therefore admit a
write only if every member is expected to have space. A replica that runs out anyway keeps the data as a deferred write,
until it has space or the other replicas have proved that they hold it.

- `admission`: counts the new chunks that a leader has admitted.
- `peer_space`, `notice`, `peer_chunks`: what a leader knows about the other members' disks.
- `deferred_drain`: writes out or drops deferred writes.
- `compaction`: merges the layers of deleted snapshots, and flattens clones.
"""
