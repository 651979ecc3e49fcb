"""The volume host's supervision of data processes, for both volumes and mounts.

`supervised` keeps one process running for each volume or mount, and performs live upgrades. `process_handle` controls a
single process, `hang_timer` decides when it counts as hung, and `warm_spare` starts its replacement in advance.
`restart_delay` slows down a crash loop.

The last copy of a FUSE descriptor must never be closed by accident, because that breaks the mount permanently.
"""
