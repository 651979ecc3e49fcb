"""The data path of a mount, between the node's disk and the object store.

- `staging`: uncommitted writes on the node's disk.
- `object_io`: uploads and downloads the objects of slices, with checksums.
- `reader`, `extents`: resolve a file's overlapping slices into bytes.
"""
