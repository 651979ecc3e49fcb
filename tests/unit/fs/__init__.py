"""Unit tests of the shared file system."""
