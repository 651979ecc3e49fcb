"""Unit tests for compatibility with the previous build."""
