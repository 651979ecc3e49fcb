"""End-to-end tests.

`testcluster` is the command that runs Kubernetes on this machine, and `smoke` installs Curve on it (`make up`).
`lifecycle` performs administrative operations under load, and `tests` holds the pytest suite.
`chaos` injects faults into a cluster of local processes and needs no Kubernetes.
"""
