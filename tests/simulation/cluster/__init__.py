"""Simulation of a whole block storage cluster: etcd, MDS, chunkservers and clients.

`parameters` derives a configuration from the seed, `world` builds the machines, and `workload` runs clients while
`faults` or `persistent_faults` injects failures. `simulation` then stops the faults and requires the replicas to
converge, and `checker` verifies linearizability. `scripted` and `steady_load` support hand-written scenarios.
"""
