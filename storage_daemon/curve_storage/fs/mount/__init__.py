"""The FUSE front end of a file system, which translates the kernel's requests into calls of `fs.client`.

Most of the subtlety lies in the kernel's caches. The kernel cannot know what other mounts change, so these modules
track what it has cached and correct it where an open or a lock requires current data.

- `mount`: the lifecycle of one mount in one data process.
- `fuse_ops`, `replies`: decode requests and encode replies.
- `kernel_cache`, `size_cache`: the names, attributes and file sizes that the kernel has cached.
- `retries`: recognizes the kernel's retry of a request that was failed with ESTALE.
- `xattr_cache`: answers extended attribute requests after a directory listing.
- `passthrough`: lets the kernel read cached files directly.
- `directory_statistics`: counts requests by quota directory, for the metrics of each PVC.
- `privileges`: clears setuid, setgid and capabilities when a file changes.
"""
