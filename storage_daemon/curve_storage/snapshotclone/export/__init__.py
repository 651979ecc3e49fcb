"""Write a backup to a disk image or a tar file, with only the backup store and the keyring.

This is the work of `curve backup export`. It runs on the administrator's Linux or macOS computer, without the extra
`server`, and the service does not use it.

- `exporter`: writes a backup to a file.
- `bucket`: reads the store without changing it, and waits out outages. `selection` finds the backup that a name means.
- `tar_writer`: arranges a directory tree in a tar file, whose headers `tar_format` encodes.
- `output_file`: a file that gets its name only when it is complete.
"""
