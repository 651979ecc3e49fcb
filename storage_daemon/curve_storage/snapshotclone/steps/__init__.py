"""The steps of each kind of task. Every step can be repeated after an interruption at any point.

- `backup_steps`: upload and delete a backup. `volume_pages` divides a volume into pages and pieces, and `uploader`
  uploads those that `earlier_pages` lack, as `new_pieces` in `packs`.
- `verify_steps`: verify a backup.
- `volume_steps`, `instant_restore`: create a volume from a backup or a snapshot. An instant restore runs a
  `background_copy` and serves reads with `on_demand_fetch`, both through a `piece_restorer`.
- `directory_steps`: back up and restore a quota directory, which `directory_reader` reads from the store.
- `context`, `slots`: the connections, memory and bandwidth that all tasks share.
- `peers`: the other instances, whose `transfer_worker` performs `transfers` for the active one.
- `task_run`: the progress, retries and snapshot of one task. `written_blocks` reads the chunks of that snapshot.
"""
