"""Block devices that are backed by a file, and disks that are slow, full or failing on request."""
