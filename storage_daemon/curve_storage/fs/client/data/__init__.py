"""The data path of a mount, between the node's disk and the object store.

- `staging`: uncommitted writes on the node's disk, plain or encrypted.
- `object_io`: uploads and downloads the objects of slices, with checksums or encryption.
- `read_ahead`: keeps the data that was downloaded in advance. `sequences`: decides how far to read ahead.
- `slice_ranges`: fetches and verifies one range, if possible directly from the chunkservers.
- `reader`, `extents`: resolve a file's overlapping slices into bytes.
"""
