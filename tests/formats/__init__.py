"""Samples of everything that Curve stores or sends, which every later version must read.

`samples/VERSION` has what that version wrote, and `python -m tests.formats` adds to it. There are three kinds:

- `declarations` lists the gRPC definitions, the CRDs, binary layouts, codes and labels, one fact on each line.
- `public_names` adds the metrics, reasons and configuration keys to that list.
- `records` has the bytes and the meaning of every msgspec struct.
- Each subclass of `sample.Sample` has an archive. Those in `clusters` hold the disks, etcd and buckets of whole
  clusters, and those in `messages` and `node_files` hold what a cluster's disks do not contain.

The first two are derived from the code, so a new type needs no work. `product` lists the exceptions.
`read_all` reads the records and the archives without pytest.
"""
