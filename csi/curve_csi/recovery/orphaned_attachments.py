"""Detach volumes at the MDS whose VolumeAttachment was force-deleted, so that the driver was never called.

A *handle* is the CSI volume handle by which a PersistentVolume names its volume. The *inventory* is the MDS's list of
nodes with their attached volumes. A volume's *epoch* is the number with which its earlier writers are fenced.
"""

from curve_csi.recovery import node_inventory
from curve_csi.recovery.kube_objects import KubeObjects
from curve_storage.client.cluster import Cluster
from curve_storage.proto import mds_pb2 as mds
from curve_storage.rpc import holder_messages


class OrphanedAttachmentRecovery:
    """Finds and releases volumes that are attached at the MDS but have no VolumeAttachment.

    Args:
        driver: The name of the block driver.
        silent: Seconds without heartbeats after which a node that Kubernetes does not know counts as gone. Such a
            node that still sends heartbeats belongs to another Kubernetes cluster.
    """

    def __init__(self, cluster: Cluster, objects: KubeObjects, driver: str, silent: float) -> None:
        self._cluster = cluster
        self._objects = objects
        self._driver = driver
        self._silent = silent
        self._missed: set[tuple[str, int, int]] = set()
        """The node, volume ID and epoch of each attachment that had no VolumeAttachment in the last check."""

    async def reconcile(self) -> None:
        """Release the volumes that had no VolumeAttachment in two consecutive checks. Raises CurveError.

        Releasing stops the node's I/O, so a volume is skipped if a pod uses it or if this Kubernetes cluster has no
        PersistentVolume for it.
        """
        objects = self._objects
        # With 0 seconds of required silence, the MDS lists all volumes of every node.
        inventory = await node_inventory.fetch_inventory(self._cluster, 0.0)
        # `by` says who has attached the volume.
        ours = [(node, each) for node in inventory.nodes.values() for each in node.volumes if each.by == self._driver]
        names = await objects.attachment_names() if ours else set()
        before = self._missed
        self._missed = set()
        known_handles: set[str] | None = None
        for node, volume in ours:
            handle = inventory.handle(volume)
            key = (node.name, volume.id, volume.epoch)
            if objects.attachment_name(handle, node.name) in names:
                continue
            self._missed.add(key)
            if key not in before:
                continue
            # A node that sends heartbeats but is unknown here belongs to another Kubernetes cluster.
            if node.silent_ms < 1000 * self._silent and await objects.node(node.name) is None:
                continue
            known_handles = await objects.handles() if known_handles is None else known_handles
            if handle not in known_handles:
                continue
            if any(volume.id in pod.volumes for pod in await objects.pods_on(node.name, inventory.cluster)):
                continue
            # Look once more, because a VolumeAttachment may have been created since they were listed.
            if await objects.attachment(handle, node.name) is None:
                request = mds.ReleaseVolumeRequest(
                    volume=mds.VolumeRef(id=volume.id), holder=holder_messages.for_node(node.name)
                )
                await self._cluster.mds.namespace.ReleaseVolume(request, timeout=node_inventory.MDS_TIMEOUT)
                await objects.record_event(
                    node.name,
                    "CurveVolumeReleased",
                    f"Released volume {handle} from this node because it has no VolumeAttachment",
                )
