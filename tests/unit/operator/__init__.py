"""Unit tests for the Kubernetes operator."""
