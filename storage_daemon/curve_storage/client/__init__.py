"""The connection to a cluster, with routing and retries, that the block and file system clients share."""
