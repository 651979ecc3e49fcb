"""Tests of the snapshotclone service that need no cluster."""
