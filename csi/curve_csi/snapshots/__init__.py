"""What the snapshots, backups and clones of both drivers have in common.

`catalog` presents a driver's local snapshots and its backups in the bucket (`backups`) as CSI snapshots. `jobs` runs
work that outlasts a request, and `sources` has the common steps of creating a volume with content. `claims` records a
PVC with its backup, and `barrier` collects the requests for snapshots at one instant. `handles` and `parameters`
perform no I/O.
"""
