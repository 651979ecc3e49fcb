"""Chunkservers, pools and copysets: registration, heartbeats and the initial placement of replicas.

The hierarchy is pool → zone → server → chunkserver (one per disk). A pool's data is in its copysets, which are Raft
groups of its chunkservers. Metaservers are managed in the same way, in pools of their own kind.

`registry` registers chunkservers, and `admin_state` drains and retires them. `pool_creation` creates pools, using
`placement`. `pool_growth` adds copysets to them, and `pool_deletion` removes them. `lost_copysets` gives up the
copysets that have no surviving replica.

`heartbeat` records reports and replies with `orders`, such as to create a replica.
The membership of a copyset is decided by its Raft group, and the record in etcd follows what the group's leader
reports (`memberships`).

The other modules are safety checks: `metadata_version` detects outdated metadata, with `metadata_stamp`,
`metadata_mark` and `confirmation`. `disk_rollback` detects outdated disks, `pending_moves` prevents premature
retirement, and `isolated_leaders` replaces unreachable leaders.
"""
