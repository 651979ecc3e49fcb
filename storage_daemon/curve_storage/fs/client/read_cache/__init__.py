"""The cache for metadata that a mount only reads, which saves a round trip per lookup, open and listing.

A mount that reads many files acquires a read lease on them. No mount can change those files until the holder has
released the lease or the lease has expired, so the cache is never stale. `fs.metadata.ops.read_leases` is the server
side.

- `cache`: decides for each query whether to answer it from memory, and fetches small files ahead of their use.
- `lease`: acquires, renews and releases one lease.
- `inodes`: the metadata that one lease covers.
- `policy`: decides which inodes are worth leasing.
"""
