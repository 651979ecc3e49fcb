"""Snapshots and clones of quota directories and of whole file systems. They copy metadata, and share the objects.

The caller does the work in its own maintenance session, and the result gets its name in the last step. An interrupted
operation therefore starts again when it is repeated, and the maintenance worker removes what it has left.

- `catalog`: finds, lists, pins, reads and deletes snapshots.
- `admission`: refuses them at the limit on the space that they hold.
- `capture`: takes them. `tree_reader` turns a point-in-time view of a partition into their items.
- `restore`: restores and clones them into new quota directories. `object_copier` copies objects that cannot be shared.
- `cleanup`: removes deleted snapshots and the remains of interrupted operations.
"""
