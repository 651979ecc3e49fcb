"""Restore the metadata from a backup and bring it up to date with the data in the cluster.

`load_backup` writes the records of the backup to etcd, together with a `RestoreRecord`. The next leadership term finds
that record and runs `procedure` before it serves requests.

The procedure collects the `inventory` of every copyset, which has its segments and the facts of some volumes (see
`mds.volumes.facts`). The rules in `volumes`, `segments`, `filesystems` and `pools`, which perform no I/O, turn these
into records, which `volume_restorer` stores. `segments` builds on `found_segments`, `snapshot_ranges` and
`segment_assignment`. `silent_chunkservers` tells whose reports to wait for, `losses` what lost disks leave uncertain,
`removals` repeats the removal of pools and disks, and `counters` skips the IDs that may have been issued since the
backup.

Unless disks are lost, the volumes come from the copysets alone, so all backups give the same result. Clients are never
asked. Anything that an administrator must review is stored as a finding (`state.restore_findings`).

A restore never reissues an ID or an epoch, and every step can be repeated after a crash.
"""
