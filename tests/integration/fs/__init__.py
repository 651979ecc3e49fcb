"""Integration tests of the shared file system, through FUSE mounts."""
