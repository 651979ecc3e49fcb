"""Crash-consistency tests that cut a chunkserver's power at every disk operation.

`crash_sweep` drives the replica in `member`, and compares each recovered state with the reference in `model`.
`snapshots` extends both with volume snapshots and clones.
"""
