"""The steps of each kind of task. Every step can be repeated after an interruption at any point.

- `backup_steps`: upload and delete a backup. `volume_pages` divides a volume into pages and pieces, and `uploader`
  uploads those that `earlier_pages` lack, as `new_pieces` in `packs`. `parent_check` finds the damaged packs of the
  earlier backup, which must not be shared.
- `verify_steps`: verify a backup.
- `instant_restore`: restore a volume, whether instantly or not. It runs a `background_copy` and serves reads with
  `on_demand_fetch`, both through a `piece_restorer`.
- `volume_steps`: copy or clone a volume, and give a copied or restored volume its final path.
- `directory_steps`: back up and restore a quota directory, which `directory_reader` reads from the store.
- `context`, `slots`: the connections, memory and bandwidth that all tasks share.
- `peers`: the other instances, whose `transfer_worker` performs `transfers` for the active one.
- `task_run`: the progress, retries and snapshot of one task. `written_blocks` reads the chunks of that snapshot.
"""
