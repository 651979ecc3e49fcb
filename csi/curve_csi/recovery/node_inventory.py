"""Fetch from the MDS which volumes and mounts each node holds."""

from dataclasses import dataclass

from curve_csi.block import volume_id
from curve_storage.client.cluster import Cluster
from curve_storage.model.pool_names import DEFAULT_POOL
from curve_storage.proto import mds_pb2 as mds

MDS_TIMEOUT = 5.0
ONLY_UNOPENED = 86400.0
"""A value for `silent` in `fetch_inventory` that is so large that only attached, unopened volumes are listed."""


@dataclass(frozen=True)
class NodeInventory:
    """The volumes attached to each node and its file system mounts, according to the MDS.

    `cluster` is the storage cluster's ID, and `nodes` is keyed by node name. `unclaimed_mounts` are those that a
    restore of the metadata has found, and whose nodes are not known yet.
    """

    cluster: str
    nodes: dict[str, mds.HoldingNode]
    unclaimed_mounts: tuple[mds.HeldMount, ...]

    def handle(self, volume: mds.HeldVolume) -> str:
        """Return the CSI volume handle by which Kubernetes knows a volume."""
        return str(volume_id.VolumeId(self.cluster, volume.pool or DEFAULT_POOL, volume.id))


async def fetch_inventory(cluster: Cluster, silent: float) -> NodeInventory:
    """Fetch from the MDS the attached volumes and the file system mounts of each node. Raises CurveError.

    For nodes that sent a heartbeat within the last `silent` seconds, only the volumes that they have not opened are
    listed.
    """
    reply = await cluster.mds.admin.ListNodes(mds.ListNodesRequest(silent_ms=int(silent * 1000)), timeout=MDS_TIMEOUT)
    return NodeInventory(reply.cluster_id, {node.name: node for node in reply.nodes}, tuple(reply.unclaimed_mounts))
