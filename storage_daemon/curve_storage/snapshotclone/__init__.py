"""The snapshotclone service, which backs up and restores block volumes and quota directories, and copies volumes.

One instance is *active*: it runs all tasks and replications, and hands transfers of data to the others.

`daemon` runs these packages, each of which imports only from those below it:

- `api`: the gRPC and REST interfaces.
- `replication`: keeps copies of volumes at a standby site, through the backup store.
- `tasks`: turns requests into tasks, and runs and supervises them.
- `maintenance`: deletes unused data, verifies backups, and backs up the cluster's metadata.
- `steps`: the steps of each kind of task.
- `state`: the records in etcd, and the holds of running restores.
- `store`: the objects in the backup store.

`export` is not part of the service. It reads backups through `store` without a cluster, for `curve backup export`.

The *backup store* is the object store that the documentation and the CurveCluster call the *backup target*.
"""
