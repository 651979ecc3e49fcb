"""Unit tests for the code that chunkserver and metaserver share."""
