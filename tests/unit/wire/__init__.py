"""Unit tests for the data-plane protocol."""
