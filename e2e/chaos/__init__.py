"""Chaos test: inject process, network and disk faults into a local cluster under verified load.

`plan` derives a fault schedule from a seed. `environment` starts a playground cluster in network namespaces
and on fault-injecting disks (`disks`), and `faults` carries out the schedule. Meanwhile `workloads` keeps writing and
verifying data. At the end `run` compares every acknowledged write, and the replicas of every chunk.

In a run with all features, `copies` also makes and verifies snapshots, backups and a standby site, and `growth`
looks for daemons that leak memory or descriptors.
"""
