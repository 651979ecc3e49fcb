"""Unit tests for logs, metrics and the health endpoint."""
