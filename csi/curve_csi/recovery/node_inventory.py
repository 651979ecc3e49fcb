"""What the MDS says that nodes hold."""

from __future__ import annotations

from dataclasses import dataclass

from curve_csi.block import volume_id
from curve_csi.block.backend import DEFAULT_POOLSET
from curve_storage.client.cluster import Cluster
from curve_storage.proto import mds_pb2 as mds

DEADLINE = 5.0
NEVER = 86400.0
"""Seconds of silence for who wants only the unopened volumes."""


@dataclass(frozen=True)
class Holdings:
    """cluster: its id. nodes: by name."""

    cluster: str
    nodes: dict[str, mds.HoldingNode]

    def handle(self, volume: mds.HeldVolume) -> str:
        """What Kubernetes calls it."""
        return str(volume_id.VolumeId(self.cluster, volume.poolset or DEFAULT_POOLSET, volume.id))


async def ask(cluster: Cluster, silent: float) -> Holdings:
    """silent: seconds; of nodes heard within them only unopened volumes are listed. Raises CurveError."""
    reply = await cluster.mds.admin.ListNodes(mds.ListNodesRequest(silent_ms=int(silent * 1000)), timeout=DEADLINE)
    return Holdings(reply.cluster_id, {node.name: node for node in reply.nodes})
