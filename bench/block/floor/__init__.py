"""The floor: the least CPU time that a replicated, encrypted and checksummed block device needs, in Python and in C.

`replicator.py` and `replicator.c` are the same minimal program. `device` runs either behind a loop device, and
`__main__` compares both with Curve. Unlike `bench.block.baseline`, they use FUSE, TLS and checksums, as Curve does.
"""
