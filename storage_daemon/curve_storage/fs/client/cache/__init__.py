"""The read cache for file content on the node's disk.

The cache holds only committed data, identified by its version, so it can be discarded at any time.

- `disk_cache`: lookup and filling. `cache_directory`: space limits and eviction.
- `cached_file`, `encrypted_file`: the formats of one file.
- `retained`: keeps the cache of an ended mount for the next mount on the node.
- `warmer`: fills the cache on request.
"""
