"""Unit tests for block storage."""
