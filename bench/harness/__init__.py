"""Code that the benchmarks share: cluster setup, workloads, goals, measurement tools and output."""
