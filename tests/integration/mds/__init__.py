"""Integration tests of the metadata service (MDS) with a real etcd."""
