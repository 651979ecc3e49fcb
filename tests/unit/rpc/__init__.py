"""Unit tests for gRPC client and server support."""
