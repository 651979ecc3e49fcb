"""The steps of each kind of task. Every step can be repeated after an interruption at any point.

- `backup_steps`: upload and delete a backup. `volume_pages` divides a volume into pages and pieces, and `uploader`
  decides which of them must be uploaded.
- `verify_steps`: verify a backup.
- `volume_steps`, `instant_restore`: create a volume from a backup or a snapshot.
- `directory_steps`: back up and restore a quota directory, which `directory_reader` reads from the store.
- `context`, `slots`: the connections, memory and bandwidth that all tasks share.
- `task_run`: the progress, retries and snapshot of one task. `written_blocks` reads the chunks of that snapshot.
"""
