"""Coordination through etcd: a client with deadlines and failover, leader election, and fenced writes.

- `etcd`, `model`, `keepalive` and `watch`: the client, its data types, lease renewal and watches.
- `election` and `candidates`: leader election among the MDS instances, based on etcd leases.
- `fenced_store`: transactions that take effect at most once, and only while their writer is the leader.
- `snapshot`: taking an etcd snapshot, and reading one without running etcd.

Safety does not depend on clocks alone. Every write of a leader is conditional on its election key, so a process that
has lost its leadership cannot change anything, even if it does not know that yet.
"""
