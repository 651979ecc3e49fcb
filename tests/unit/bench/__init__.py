"""Unit tests for the benchmarks."""
