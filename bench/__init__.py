"""Benchmarks for Curve. Their absolute figures depend on the machine, so compare only ratios from the same run.

`peers` compares Curve with Ceph and GlusterFS, and produces the published results. `block` and `fs` measure volumes and
the shared file system, and `kubernetes` measures provisioning. `scale` measures Curve at the sizes of a large
installation, and `micro` measures single components. `side_by_side` compares the data path with an earlier commit.
`harness` holds the shared code, and `__main__` is `make bench`.
"""
