"""File systems that are mounted on this node.

`registry` holds all mounts, `mount` manages one of them, and `mount_state` is its state file. The other modules handle
what a mount leaves behind: `crash_recovery` sends its unsent writes to the cluster, `kept_writes` manages those that
were refused, and `cache_gc` limits the retained caches.

The volume host never accesses files on these mounts, because it may have to start the process that serves them.
"""
