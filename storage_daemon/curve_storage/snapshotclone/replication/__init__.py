"""Replication of groups of block volumes to a standby site, through the backup store.

`manager` validates `requests` and stores them as `records`, of which the volumes' `labels` have a copy. For each
replication, a `runner` observes both sites, asks `decide` for the next action, and performs it.

- Decisions, without I/O: `decide`, `role_changes` and `offers` choose one of the `actions` for a `site`.
- Timing: `schedule` decides when to take a point and when to poll.
- Idle volumes: `idleness` finds out whether a point would equal the last one.
- Absent volumes: `absence` finds those that a point must leave out.
- This site: `volumes` reads the volumes and takes points, and `site_facts` draws conclusions from them. `holding` marks
  and releases volumes, and `record_labels` labels them. `membership` adds and retires volumes, `reverting` returns them
  to a point, and `promotion` changes the role.
- The other site: `exchange` reads and publishes the states. `sender` and `receiver` move the `blocks` through the
  `bucket`, in the objects that `format` defines.
- Clients: `status` and `phase` describe the result.

docs/concepts/replication.md explains the protocol.
"""
