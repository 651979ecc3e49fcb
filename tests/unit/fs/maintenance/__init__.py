"""Tests for compaction, garbage collection, the trash and the sharing of the object store."""
