"""Unit tests for the chunkserver."""
