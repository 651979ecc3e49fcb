"""Detect and repair corrupt chunk data. No block is returned to a client unless it matches its checksum.

- `verified_read`: reads that verify every block.
- `repair`: replacement of bad blocks with copies from other replicas.
- `scrub`: periodic verification of all stored data.
"""
