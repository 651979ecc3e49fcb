"""A file system as a FUSE mount.

`mount` one mount's life in one data process · `requests` the kernel's requests → `client.files` · `replies` its
structures.
"""
