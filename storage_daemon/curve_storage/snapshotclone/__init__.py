"""The snapshotclone service, which runs the long operations on block volumes: backups, restores and full copies.

`manager` validates requests and stores them as tasks in etcd. `runner` takes each task through the steps that
`backup_steps` or `volume_steps` defines. The backups themselves are described only in the object store (`repository`),
so any cluster can restore them.
"""
