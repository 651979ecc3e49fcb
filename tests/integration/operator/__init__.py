"""Integration tests of the operator against a real Kubernetes API server."""
