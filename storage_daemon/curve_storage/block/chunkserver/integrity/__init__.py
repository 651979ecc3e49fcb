"""Detect and repair corrupt chunk data. No block is returned to a client unless it matches its checksum.

- `verified_read`: reads that verify every block.
- `layered_read`: the same for snapshots, clones and volumes that have snapshots.
- `repair`: replacement of bad blocks with copies from other replicas.
- `scrub`: periodic verification of all stored data.
"""
