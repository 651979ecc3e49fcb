"""Unit tests for exposing volumes through NBD, FUSE and loop devices."""
