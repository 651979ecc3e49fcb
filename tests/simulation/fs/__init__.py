"""Simulation of a shared file system: metaservers, mounts, the kernel's side of FUSE and an object store.

Programs run in several mounts while faults are injected. Their calls are recorded in a history, which is checked
against models of the namespace, file contents, locks and quotas.
"""
