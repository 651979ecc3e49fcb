"""Run Curve's benchmarks against other storage systems (peers) with three replicas on this machine.

`ceph` and `gluster` set up those systems inside a `sandbox`, and `libfuse` provides an upper bound for FUSE.
"""
