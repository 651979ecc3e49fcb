"""Snapshots, backups and clones of block volumes.

`catalog` presents the snapshots at the MDS (`local`) and the backups in the bucket (`backups`) as CSI snapshots, and
`sources` creates volumes from them or from other volumes. `groups` and `changed_blocks` are CSI services of their own.
`claims` records a PVC with its backup and rebuilds it, for the command in `restore_claims`. `ids` performs no I/O.
"""
