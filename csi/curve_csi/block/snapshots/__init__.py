"""Snapshots, backups and clones of block volumes.

`local` manages the snapshots at the MDS and `backups` those in the bucket, and `sources` creates volumes from them or
from other volumes. `sets` takes several of either at one instant. `groups` and `changed_blocks` are CSI services of
their own. `ids` performs no I/O.
"""
