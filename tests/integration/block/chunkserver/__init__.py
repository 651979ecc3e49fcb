"""Integration tests of chunkserver processes and their disks."""
