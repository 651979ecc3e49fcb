"""Benchmarks for the shared file system: application workloads and metaserver memory usage."""
