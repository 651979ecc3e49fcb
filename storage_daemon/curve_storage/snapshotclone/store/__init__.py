"""The backup store: the formats of its objects, and access to them.

Backups are described only in the store, so any cluster can restore them. Every backup is a list of pieces (`format`).
`directory_format` defines the items of a directory tree in such a list, `directory_packer` divides a tree into pieces,
and `directory_unpacker` prepares them for a restore. `repository` reads and writes the objects, `known_backups` caches
their descriptions, `index_listing` keeps that cache up to date, and `backup_reader` reads any part of a backup.
`backup_stream` reads a whole backup in order.
The packer finds a file's data with `file_parts`, and forms pages with `page_grouper`.
`source_pages` describes the pieces of a snapshot before they are read, and recognizes the unchanged ones.
`missing_objects` decides when to believe the store that an object does not exist.
`metadata_store` keeps the backups of the metadata of the cluster.
"""
