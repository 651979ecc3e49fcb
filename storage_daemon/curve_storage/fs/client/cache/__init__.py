"""The read cache for file content on the node's disk.

The cache holds only committed data, identified by its version, so it can be discarded at any time.

- `disk_cache`: lookup, filling and eviction. `cached_file` and `encrypted_file` are the formats of one file.
- `retained`: keeps the cache of an ended mount for the next mount on the node.
- `warmer`: fills the cache on request.
"""
