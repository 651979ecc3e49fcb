"""Unit tests for the block and file system CSI drivers."""
