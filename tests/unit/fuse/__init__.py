"""Unit tests for the FUSE kernel protocol."""
