"""Smoke test (`make up`): install Curve on the test cluster, write data, and read it back on another node.

`install` manages the Helm releases, and `block_volume` and `shared_volume` are the two checks. `workload` and `faults`
provide helpers that the other end-to-end tests share.
"""
