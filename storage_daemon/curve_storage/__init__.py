"""Curve's storage system: replicated block volumes (CurveBS) and a shared POSIX file system (CurveFS).

A package imports only from the packages listed before it. The import contracts in `pyproject.toml` enforce this.

- `errors`, `units`, `clock`, `untrusted`: definitions that every package uses.
- `model`, `crypto`: the types and rules on which several components must agree, and encryption at rest.
- `aio`, `system`: support for asyncio and the local operating system.
- `startup`, `telemetry`: the start and configuration of a program, and its logs, metrics and health endpoints.
- `proto`, `wire`, `rpc`: the gRPC control plane and the binary data-plane protocol.
- `coordination`, `fuse`, `objectstore`: clients for etcd, the kernel's FUSE protocol and object stores.
- `consensus`: Raft, with many groups that share one write-ahead log (WAL).
- `replica_server`: the code that the chunkserver and the metaserver share.
- `client`: the cluster connection, routing and retries that the block and file clients share.
- `block`, `fs`: the servers and clients for block volumes and for file systems.
- `diagnosis`: the findings, explanations and rates that the command line and the dashboard present.
- `mds`: the metadata service (MDS), which manages topology, placement, volumes and file systems.
- `snapshotclone`: the service for backups, restores, copies and replication to a standby site.
- `dashboard`: the web dashboard.
- `volumehost`: the daemon that attaches volumes and mounts file systems on a node.
- `playground`, `cli`: a local cluster, and the `curve` command.

This package never imports Kubernetes libraries; the operator and the CSI drivers are separate packages.
"""

import os
from importlib.metadata import PackageNotFoundError, version

# gRPC's fork handlers occasionally crash the child between fork and exec. Curve's child processes never use gRPC before
# exec, so the handlers are disabled. gRPC reads this variable when it is first imported.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

try:
    __version__ = version("curve-storage")
# The package is being run from a source tree and is not installed.
except PackageNotFoundError:
    __version__ = "0+source"
