"""Integration tests that use real processes, sockets, mounts, etcd or a Kubernetes API server."""
