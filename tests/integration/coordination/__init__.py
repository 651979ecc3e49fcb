"""Integration tests of the etcd client and leader election."""
