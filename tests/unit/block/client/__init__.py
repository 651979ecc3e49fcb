"""Unit tests for the block client."""
