"""Unit tests for the web dashboard."""
