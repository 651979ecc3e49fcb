"""Unit tests for the end-to-end test tools."""
