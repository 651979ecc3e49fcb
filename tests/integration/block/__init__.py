"""Integration tests of block storage."""
