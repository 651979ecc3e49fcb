"""Unit tests for compatibility with earlier releases."""
