"""Restore the metadata from a backup and bring it up to date with the data in the cluster.

`load_backup` writes the records of the backup to etcd, together with a `RestoreRecord`. The next leadership term finds
that record and runs `procedure` before it serves requests.

The procedure collects an `inventory` of the chunks in every copyset, and `writer_claims`, in which clients describe the
volumes that they still have open. The rules in `volumes`, `snapshots`, `filesystems` and `pools`, which perform no I/O,
reconcile these with the records. Anything that an administrator must review is stored as a finding
(`state.restore_findings`).

A restore never reissues an ID or an epoch, and every step can be repeated after a crash.
"""
