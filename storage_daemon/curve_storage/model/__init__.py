"""The types and rules on which several components must agree, without I/O.

- `backup_series`: the identity of a volume in the backup store.
- `cluster_clock`: the time of the cluster, which decides when tokens expire.
- `disk_processes`: the number and the ports of the chunkserver processes that share a disk.
- `feature_level`: the features that all daemons of a cluster support.
- `health_codes`: the health reasons that clients of the MDS treat specially.
- `holder`: the node or component to which a volume is attached.
- `lost_ranges`: the parts of a volume that could not be read from any replica.
- `pool_names`: the names of pools, including local ones.
- `snapshot_space`: the limits on snapshots and on the trash.
- `standby`: how a replication keeps nodes away from its standby volumes.
- `standby_content`: what a standby volume contains.
- `volume_properties`: the properties of a volume that follow its data, such as its sector size.
"""
