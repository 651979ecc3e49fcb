"""The state of the service that outlasts a restart.

These are kept in etcd:

- `tasks`: the long operations and their progress.
- `verifications`: which backups were found intact or damaged.
- `backup_records`: which backups this cluster has made, and how much space they take.
- `site_keys`: which master keys the other site of each replication has.

`restore_holds` are kept in the backup store instead, where the collectors of other clusters see them.
"""
