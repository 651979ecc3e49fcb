"""Write-behind for metadata, which saves a Raft round trip per operation in workloads such as unpacking an archive.

A mount that changes many files acquires a lease, which gives it exclusive access to the inodes involved. It applies
commands to an in-memory copy, appends them to a local journal and replies to the kernel immediately. The journal is
sent to the metaserver in batches. Another mount that needs a leased inode recalls the lease and waits for the rest of
the journal, so it never sees stale metadata. fsync also waits for the journal.

- `client`: decides for each request whether it runs under a lease or goes to the metaserver.
- `lease`, `leased_inodes`, `journal`: one lease, its in-memory copy and its journal file.
- `lease_context`: what the leases of one partition share.
- `lease_table`: all leases of the mount. `acquisition`: acquires them. `entry_fetching`: fills in their directories.
- `recovery`: sends the journals of an earlier data process. `lost_changes`: remembers journals that were rejected.
- `lease_policy`: decides when a lease is worth acquiring.
- `tree_walks`: recognizes programs such as `rm -r` and `chown -R`, whose next inodes are leased in advance.
- `small_files`: uploads the data of journaled small files in the background.
"""
