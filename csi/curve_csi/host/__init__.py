"""Operations on the node that a plugin runs on.

`volumehost_client` calls the volume host, `mounts` mounts and unmounts, `usage` reads file system statistics, and
`commands` runs system tools. Calls that can hang on a stalled volume run in a subprocess or a thread, so they do not
block the event loop.
"""
