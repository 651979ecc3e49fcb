"""The file system client, which serves one mount inside one data process.

Metadata operations go to the metaservers, or are applied locally while the mount holds a lease. Writes are first
appended to staging files on the node's disk, then uploaded to the object store and committed as slices. Other mounts
see every change once it has returned, because they must recall a file's delegation before they use it.

The data process can crash or be upgraded while the mount stays in use. Everything that has been acknowledged to the
kernel is therefore recorded in the mount's state directory (open handles, staging files, journals), from which the next
process continues. None of it is synced: a power failure loses what the application had not synced.

- `filesystem`: the operations of a mount. `open_file`, `handles` and `locks` hold the state of open files.
- `handle_bits`: what a handle encodes. `write_errors`: how applications learn that writes were dropped.
- `delegation`: whether the mount may stage its writes to a file, and grant its locks.
- `page_cache`, `kernel_view`: when the kernel must drop its cached pages.
- `unlinked_files`: keeps files that are unlinked but open charged to their quota.
- `local_locks`: grants the locks of a busy file under its delegation, without asking the metaservers.
- `lock_waiters`: keeps the places of blocking lock requests in the queues of the metaservers.
- `exclusive_access`: the access to a directory that only one mount has at a time, for ReadWriteOnce.
- `background`: session renewal and periodic flushes.
- `admission`, `write_budget`: whether a write may be staged, and whether it has to wait for space in the store.
- `meta`: requests to the metaservers. `write_behind`: write leases and journals. `read_cache`: read leases.
- `data`: staging, uploading and reading file content. `cache`: the read cache on the node's disk.
- `cipher`: the encryption of file content, for all of these.
"""
