"""The snapshotclone service, which backs up and restores block volumes and quota directories, and copies volumes.

`manager` validates requests and stores them as tasks in etcd. `runner` takes each task through the steps that
`backup_steps`, `volume_steps` or `directory_steps` defines. The backups themselves are described only in the object
store (`repository`), so any cluster can restore them. Every backup is a list of pieces (`format`), and
`directory_format` maps a directory tree to such a list. `uploader` writes backups, `backup_reader` reads them, and
`collector` deletes unused data and verifies the rest. `metadata_schedule` backs up the cluster's metadata, which
`metadata_store` keeps in the same store. `slots` shares the bandwidth between the tasks, and `supervisor` stops those
that are stuck or in the way of production. `instant_restore` fills a volume that is already in use.
"""
