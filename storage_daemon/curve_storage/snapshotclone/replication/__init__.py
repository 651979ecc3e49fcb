"""Replication of groups of block volumes to a standby site, through the backup store.

`manager` validates requests and stores them as `records`. For each replication, a `runner` observes this site's
`volumes` and the other site's state in the `bucket`, asks `decide` for the next action, and performs it. `transfer`
moves the `blocks`, `format` defines the objects, and `status` describes the result to clients.

docs/concepts/replication.md explains the protocol.
"""
