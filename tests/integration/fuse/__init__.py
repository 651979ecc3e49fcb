"""Integration tests of the FUSE session against the kernel."""
