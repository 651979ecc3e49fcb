"""Snapshots, backups and clones of shared volumes.

`local` manages the snapshots in the file systems and `backups` those in the bucket, and `sources` creates volumes from
them or from other volumes. `ids` performs no I/O.

The controller takes and restores local snapshots itself, in background jobs. An unfinished one is invisible, so after a
restart the repeated request simply starts again, and the maintenance worker removes the remains.
"""
