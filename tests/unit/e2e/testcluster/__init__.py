"""Unit tests for the Kubernetes test cluster tooling."""
