"""Unit tests for the lifecycle test's helpers."""
