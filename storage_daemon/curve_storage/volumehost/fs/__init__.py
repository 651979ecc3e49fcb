"""File systems that are mounted on this node.

`registry` holds all mounts, `mount` manages one of them, and `mount_state` is its state file. `cache_gc` limits the
caches that mounts leave behind. `forgotten_mounts` releases the mounts from before the node was erased.

The volume host never accesses files on these mounts, because it may have to start the process that serves them.
"""
