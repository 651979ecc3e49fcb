"""Snapshots, clones and rollback of block volumes. See docs/concepts/snapshots-and-clones.md.

`registry` takes, finds and deletes snapshots, after `flushes` has asked the nodes to write back their caches. `clones`
clones, flattens and rolls back volumes, and `admission` decides whether a clone may share its source's data. `usage`
measures the space of snapshots, and `cleaner` completes whatever a request has left to the background.

Every operation first records in etcd what the copysets must eventually be told. After a crash, the cleaner therefore
undoes a snapshot that was being taken, and completes a clone, a rollback or a deletion.
"""
