"""The maintenance worker, `curve-fs-worker`, which frees space in all file systems of a cluster.

The worker keeps no state, because the metaservers record all pending work. It needs no leader election either: a second
worker only duplicates some of the work.

- `main`, `config`, `daemon`: the process, which runs one maintainer for each partition of each file system.
- `maintainer`: schedules the periodic tasks of one partition.
- `reclaimer`, `bookkeeping`, `store_tasks`: the tasks that free space, keep the books, and drain or tier stores.
- `chunk_scanner`: finds the chunks that need compaction.
- `metrics`: the Prometheus metrics.
"""
