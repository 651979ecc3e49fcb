"""Unit tests for the test suite runner."""
