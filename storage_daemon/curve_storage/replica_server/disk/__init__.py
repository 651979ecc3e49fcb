"""The state of a server's disk, and the small files that describe it.

- `identity`: the disk's UUID, ID and secret, and the lock on the data directory.
- `metadata_version`: the newest version of the MDS's metadata that this disk has seen, which reveals rollbacks.
- `address_book`: the addresses of the peers, for restarts while no MDS is available.
- `lost_members`: the members that were declared lost, which may include this one.
- `errors` and `health`: the classification of I/O errors, and whether the disk is healthy, full or failed.
- `failure_record`: reports a disk failure before the process exits.

A full disk is temporary and makes the store read-only. Any other I/O error is fatal to the process.
"""
