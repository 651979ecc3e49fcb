"""The requests that clients send to a metadata partition, and their replies.

Commands change state and go through the Raft log. Queries only read, and are answered by the leader. In both cases the
frame's meta section is a packed `RequestHeader`, and its payload is the request as a MessagePack array that starts with
the request's tag. Tags are never reused with another meaning.

Each request type names its reply type, which is the payload of the response. POSIX errors are returned in the reply's
`errno` field, not as error frames.

The modules have the same subjects as those of `fs.metadata.ops`.

- `base`: the header, and the base classes of requests and replies.
- `traits`: what each request must declare about itself, such as who may send it and what it changes.
- `codec`: all requests, and how they are decoded.
- `privileged`: the types of the commands that only administrators or maintenance workers may send.
- `directories`, `attributes`, `slices`, `locks`: names, attributes, file content and locks.
- `quotas`, `reservations`: quota directories, and quota that is set aside for staged writes.
- `sessions`, `leases`, `read_leases`: the sessions of mounts, and their exclusive or shared access to inodes.
- `invalidations`: the changes that a mount must remove from its kernel's cache. See `fs.metaserver.cache_holders`.
- `exclusive_access`: the one mount that may give a directory to pods for writing.
- `gc`, `trash`: removed files and unreferenced objects.
- `snapshots`, `restores`: snapshots, and the quota directories that are built from them.
- `partitions`, `referrals`: whole partitions, and the names that belong to another partition.
- `stores`, `compaction`, `space`: the object stores, fragmented slices and free space.
"""
