"""Unit tests for local operating system services."""
