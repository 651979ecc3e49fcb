"""Unit tests for the `curve` command."""
