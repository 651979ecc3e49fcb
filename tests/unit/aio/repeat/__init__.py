"""Unit tests for background loops."""
