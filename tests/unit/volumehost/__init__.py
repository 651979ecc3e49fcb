"""Unit tests for the volume host."""
