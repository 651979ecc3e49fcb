"""Run playground clusters, and inspect their processes, metrics and replicas."""
