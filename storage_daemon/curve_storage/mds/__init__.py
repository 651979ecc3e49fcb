"""The metadata server (MDS): the control plane of a Curve cluster.

The MDS records which volumes and file systems exist, where their data is stored and who may write to them. It also
places and repairs copysets (Raft groups of chunkservers or metaservers). It is not on the data path.

Several MDS processes elect one leader through etcd (`daemon`). The leader loads all records into memory, and the other
processes redirect or relay requests to it. Everything that exists only on the leader belongs to a
`leader_term.LeaderTerm`, which creates the services. They share a small core, `context.MdsContext`. Each keeps the
state of its own feature, and is given the other services that it uses.

Subpackages:

- `state`: the records in etcd and their in-memory copy.
- `view`: what chunkservers have reported, and the cluster view on which scheduling is based.
- `health_checks`: the checks from which `health` derives the reasons in `curve status`.
- `schedulers`: decisions about moving replicas and leaders.
- `topology`: chunkserver registration, heartbeats, pools and copyset placement.
- `volumes`: the volume namespace, attachments, sessions and segment allocation.
- `snapshots`: snapshots, clones and rollback of volumes.
- `filesystems`: file systems and their mounts.
- `rescue`: continuing from a minority of replicas, after disks were declared lost.
- `restore`: restoring the metadata from a backup.
- `api`: the gRPC services.

`pool_space` accounts for the space of each pool. `master_keys` has the keyring, `keyring_check` detects an outdated
one, and `key_rotation` moves the data keys of volumes and file systems to its active key. `feature_level` raises the
feature level after the `feature_level_delay`.

Invariants:

- A change is durable in etcd before it is visible in memory or to a client.
- A leader that does not know the outcome of a transaction resigns, so that the next leader reloads from etcd.
- A new leader serves volumes only after enough chunkservers have confirmed that its metadata is up to date.
- Every request is idempotent, so that clients can retry it after a leader change.
"""
