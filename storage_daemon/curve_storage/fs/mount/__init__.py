"""The FUSE front end of a file system, which translates the kernel's requests into calls of `fs.client`.

Most of the subtlety lies in the kernel's caches. The kernel cannot know what other mounts change, so the mount tracks
what it has cached, and invalidates that when the metaserver reports a change.

- `mount`: the lifecycle of one mount in one data process.
- `fuse_ops`, `replies`: decode requests and encode replies.
- `kernel_cache`: the names and attributes that the kernel has cached, and their invalidation.
- `recent_listings`: answers repeated listings and lookups of missing names.
- `pending_replies`: finds out when the kernel has processed a reply.
- `moved_directories`: keeps `..` correct in a directory that another mount has moved.
- `directory_statistics`: counts requests by quota directory, for the metrics of each PVC.
- `summary`: the statistics that a mount reports to the volume host.
- `privileges`: clears setuid, setgid and capabilities when a file changes.
"""
