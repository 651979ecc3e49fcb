"""The parts that the chunkserver and the metaserver share: a server process that hosts Raft replicas on one disk.

A concrete server supplies its state machines (`copysets.StateMachineFactory`), its view of the disk
(`store.ReplicaStore`) and its request handlers. This package provides the rest:

- `disk`: small files that identify the disk and record its state, and the classification of disk errors.
- `copysets` and `snapshot_install`: the directories of the replicas, and their crash-safe replacement.
- `heartbeat`: registration with the metadata service (MDS), reports to it, and execution of its orders.
- `leader_handover`, `inventory` and `cluster_token`: requests and authentication that both servers need.
- `daemon`, `config` and `entrypoint`: startup, shutdown and the command line.

A damaged replica is never restarted empty under the same membership, because it would have forgotten its votes. After a
disk failure the process exits without acknowledging anything further.
"""
