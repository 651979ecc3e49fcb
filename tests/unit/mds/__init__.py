"""Unit tests for the metadata service (MDS)."""
