"""The data path of a mount, between the node's disk and the object store.

- `staging`, `base_version`: uncommitted writes on the node's disk, and the file version that they are based on.
- `object_io`: uploads and downloads the objects of slices, with checksums.
- `reader`, `extents`: resolve a file's overlapping slices into bytes.
"""
