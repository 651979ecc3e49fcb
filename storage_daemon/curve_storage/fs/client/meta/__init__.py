"""Access to a file system's metadata.

- `client`: the `MetadataClient` interface, and its implementation that sends every request to the metaservers.
- `access_grant`: the token and the locations that the MDS issues for a file system.
"""
