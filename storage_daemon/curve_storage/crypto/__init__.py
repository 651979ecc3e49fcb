"""Encryption at rest, without I/O.

- `keyring`: the master keys.
- `encryption`: wraps the data keys and seals backups with them.
"""
