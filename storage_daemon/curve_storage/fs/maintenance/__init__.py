"""The work that frees space and moves data. The maintenance worker and the `curve fs` commands both run it.

Every step is a conditional metadata command, so several callers at once, or a crash at any point, do no harm.

- `session`: the connection to a file system that all of this work uses.
- `deletion_gate`: keeps the worker's session from deleting anything until a rescue is accepted.
- `view`: reads a partition as of one point in time.
- `policy`: decides which slices of a chunk to rewrite, and `plans` how, without I/O. `compactor` rewrites them.
- `garbage`: deletes unlinked files and the objects of removed slices.
- `trash`: lists and purges deleted files and quota directories. `deletions` finds those that were deleted together,
  and `undelete` restores them.
- `orphans`: deletes objects that were uploaded but never committed. `references` reads the slices for it, and
  `bloom_filter` bounds its memory.
- `drain`, `tiering`: move the objects of a draining store, and unchanged files, to another store.
"""
