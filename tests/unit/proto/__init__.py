"""Unit tests for the generated protobuf modules."""
