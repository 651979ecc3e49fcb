"""Deterministic simulation tests, which run the product's code on simulated clocks, networks and disks.

Every random choice follows from one seed, so a failure can be reproduced exactly. `runtime` simulates the machines.
`raft`, `crash`, `cluster` and `fs` build simulations and their checkers. `mutations` holds deliberate bugs that the
checkers must detect, and `scenarios` holds the tests. `run_seeds` runs many seeds in parallel.
"""
