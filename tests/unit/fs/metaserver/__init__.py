"""Unit tests of the metaserver."""
