"""Unit tests for the Helm charts."""
