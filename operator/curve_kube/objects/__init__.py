"""The kinds of Kubernetes objects that Curve uses, as structs with only the fields that it reads.

`meta` has what all kinds share, `decoding` turns JSON into the structs, and `catalog` finds a kind by its name. The
kinds are in `core`, `pods`, `workloads`, `storage`, `snapshots`, `access` and `custom`.

Fields have the names and the nesting of the Kubernetes API, in snake case. To read another field, add it here. Because
a struct lacks all other fields, it is never written back: change an object with a patch.
"""
