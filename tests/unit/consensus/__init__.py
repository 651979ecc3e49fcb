"""Unit tests for Raft, the shared write-ahead log (WAL) and the multi-group engine."""
