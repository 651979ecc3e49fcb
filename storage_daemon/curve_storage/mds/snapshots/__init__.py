"""Snapshots, clones and rollback of block volumes. See docs/concepts/snapshots-and-clones.md.

- `registry` creates, finds and deletes snapshots. `limits` may refuse one, `flushes` asks the nodes to write back their
  caches, and `taking` takes it in the copysets.
- `clones` and `rollback` commit a clone or a rollback, which `pending_clones` carries out. `admission` decides whether
  a clone may share its source's data. `flattening` copies that data, above all if `chains` finds a chain too long.
- `usage` measures the space of snapshots, `reserve` blocks the volumes that take too much, and `forged_snapshots`
  removes those that a writer has made up.
- `cleaner` completes whatever a request has left to the background, and has `retirement` discard unused data.

Every operation first records in etcd what the copysets must eventually be told. After a crash, the cleaner therefore
undoes a snapshot that was being taken, and completes a clone, a rollback or a deletion.
"""
