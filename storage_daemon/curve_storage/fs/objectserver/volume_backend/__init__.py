"""An object store on a block volume, with a single writer that may be fenced or killed at any moment.

Object data is written to free blocks first, and then recorded in an SQLite index that is stored on the same volume.
Acknowledged data is never overwritten in place. The layers are, from the top:

- `store` orders the steps of each operation.
- `uploads` keeps track of the objects that mounts write directly to the chunkservers.
- `allocator` chooses free blocks, and `extent_io` reads, writes and discards them.
- `index` holds the tables of objects and free space.
- `database` runs SQLite on pages in memory.
- `page_journal` makes those pages durable, first in a journal and later at their home addresses.
- `journal_records` encodes and replays that journal.
- `device` wraps the volume and its errors.

Every object ends with a `footer` that describes it, so that `repair` can check or rebuild the index. `layout`,
`extents` and `footer` perform no I/O.

The objects of one file system form a namespace, which the index schema calls a folder.
"""
