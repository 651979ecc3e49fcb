"""Block volumes: their namespace, attachments, sessions, segments and removal.

`namespace` and `paths` manage the directory tree and the trash, `purging` empties it, and `gc` removes the purged
volumes. A volume is thin-provisioned in segments of 1 GiB, each of which consists of chunks that are stored in
copysets (`segments`, `allocation`, `packing`, `chunk_ids`, `chunk_allocations`). `cuts` tells them which snapshots a
volume has, and `facts` keeps a copy of its other records in some of them (`fact_homes`) for a restore.

A volume has at most one writer, identified by (epoch, generation). The epoch increases when the volume passes to
another node (`attachment`, `node_liveness`), and the generation each time it is opened for writing (`opening`,
`sessions`). A new epoch is committed in etcd and in all of the volume's copysets before any client learns it. Every
change of a volume is made under that volume's lock. A volume that is attached to several nodes has at most one writer
too (`sharing`).

`broken_volumes` passes the nodes' reports of broken volumes on to the CSI controller.
"""
