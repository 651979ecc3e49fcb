"""End-to-end tests that run against the Kubernetes test cluster."""
