"""Benchmarks for block volumes: throughput, latency, stalls during faults, rebuilds and resource usage."""
