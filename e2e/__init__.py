"""End-to-end tests and the local Kubernetes test cluster that they run on.

`testcluster` runs Kubernetes on this machine, `smoke` installs Curve on it (`make up`), `lifecycle` performs
administrative operations under load, and `tests` holds the pytest suite. `chaos` injects faults into a cluster of local
processes and needs no Kubernetes.
"""
