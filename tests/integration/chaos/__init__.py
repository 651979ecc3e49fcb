"""Integration tests of the chaos runner."""
