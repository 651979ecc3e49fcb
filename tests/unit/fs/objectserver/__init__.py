"""Unit tests of the object server."""
