"""The leader's live picture of the cluster, which is derived from heartbeats. This package performs no I/O.

`reports` keeps the latest report of each chunkserver, and `operations` the replica moves and leader transfers in
progress. `builder` combines them with the records into the `model` on which the schedulers and the health checks work.
`capacity`, `cluster_time` and `failing_disks` calculate usable space, the agreed wall time and which disks to drain.
`ledger` charges the space of each pool to its volumes, by applying the rules of `charges` to the `measurements`.
`accounts` stores the results, and `trash` chooses the deleted volumes that give way.
`disks` combines the reports of the processes that serve one disk.
`local_disks` tells whether the disks of local pools are lost, and `open_pools` which pools accept new data.

Reports and operations exist only in memory. A new leader rebuilds them from full reports.
"""
