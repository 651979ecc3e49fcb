"""Unit tests for the etcd client and leader election."""
