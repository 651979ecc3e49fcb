"""The FUSE front end of a file system, which translates the kernel's requests into calls of `fs.client`.

Most of the subtlety lies in the kernel's caches. The kernel cannot know what other mounts change, so the mount tracks
what it has cached, and invalidates that when the metaserver reports a change.

- `mount`: the lifecycle of one mount in one data process.
- `fuse_ops`: the request handlers. Those for listings, extended attributes and locks are in `readdir`, `xattr_ops` and
  `lock_ops`.
- `metadata_replies`, `replies`: encode replies.
- `kernel_cache`, `cached_names`: the attributes and names that the kernel has cached, and their invalidation.
- `invalidation_poller`: receives invalidations and the recalls of delegations from the metaservers.
- `recent_listings`: answers repeated listings and lookups of missing names.
- `pending_replies`: finds out when the kernel has processed a reply.
- `pending_removals`: keeps the kernel's link count correct while a hard link is removed.
- `publishing`: stores the data of files before a rename publishes them.
- `moved_directories`: keeps `..` correct in a directory that another mount has moved.
- `directory_statistics`: counts requests by quota directory, for the metrics of each PVC.
- `refusals`: reports the databases and ReadWriteOnce volumes that cannot be used, because another mount has them.
- `summary`: the statistics that a mount reports to the volume host.
- `privileges`: clears setuid, setgid and capabilities when a file changes.
- `callers`: the credentials of the process that has made a request.
"""
