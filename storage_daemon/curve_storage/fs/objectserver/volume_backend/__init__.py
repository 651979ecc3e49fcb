"""Objects on a block volume, kept by one writer that may be fenced or killed at any moment.

From the top: `objects` (the order of steps), `index` (tables of objects and free space), `database` (SQLite on pages in
memory), `pages` (their journal and their homes), `device` (the volume and its errors). `layout` and `extents` are pure.
`footer` (also pure) describes each object in its own blocks, and `repair` checks and rebuilds the index from that.
"""
