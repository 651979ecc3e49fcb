"""Show the progress of each instant restore as events on its PVC, which is bound long before its data is copied.

In an *instant restore*, a volume is usable as soon as it has been created from a backup. Its data follows in the
background.

A volume's `restore.task` is the ID of the snapshotclone task that copies the data, and is empty once that is done.
`restore.problem` says why the task is waiting.
"""

from contextlib import suppress

from curve_csi.block import volume_id
from curve_csi.block.backend import MDS_TIMEOUT
from curve_csi.recovery.kube_objects import KubeObjects
from curve_kube.objects.meta import ObjectReference
from curve_storage.client.cluster import Cluster
from curve_storage.errors import NotFound
from curve_storage.proto import mds_pb2 as mds

_PERCENT_STEP = 10


class RestoreEvents:
    """Reports the progress of instant restores as Kubernetes events on their PVCs.

    `driver` is the name of the CSI driver for block volumes.
    """

    def __init__(self, cluster: Cluster, objects: KubeObjects, driver: str) -> None:
        self._cluster = cluster
        self._objects = objects
        self._driver = driver
        # The highest progress of each volume. A new MDS leader does not know it at first.
        self._percents: dict[int, int] = {}

    async def reconcile(self) -> None:
        """Record an event for each restore that is running or waiting, or has finished. Raises CurveError."""
        client = self._cluster.mds
        listed = await client.restores.List(mds.Empty(), timeout=MDS_TIMEOUT)
        restores = {each.id: each.restore for each in listed.entries if not each.deleted_ms}
        if not (restores or self._percents):
            return
        claims = await self._list_claims()
        record = self._objects.record_event
        for volume, restore in restores.items():
            percent = max(self._percents.get(volume, 0), restore.percent // _PERCENT_STEP * _PERCENT_STEP)
            self._percents[volume] = percent
            if volume in claims and restore.problem:
                message = f"Reads of data that is still in the backup wait or fail: {restore.problem}"
                await record(claims[volume], "CurveRestoreStalled", message)
            elif volume in claims:
                message = f"The volume is usable, and {percent}% of its data has been restored from the backup"
                await record(claims[volume], "CurveRestoring", message, "Normal")
        # A volume that is no longer listed has finished its restore, or has been deleted.
        for volume in sorted(self._percents.keys() - restores.keys()):
            with suppress(NotFound):
                request = mds.GetVolumeRequest(volume=mds.VolumeRef(id=volume))
                found = (await client.namespace.GetVolume(request, timeout=MDS_TIMEOUT)).volume
                if volume in claims and not found.restore.task:
                    await record(claims[volume], "CurveRestored", "The restore from the backup has finished", "Normal")
            del self._percents[volume]

    async def _list_claims(self) -> dict[int, ObjectReference]:
        """Return the `claimRef` of each bound PersistentVolume of this cluster, by the ID of its volume."""
        cluster_id = (await self._cluster.mds.admin.GetStatus(mds.Empty(), timeout=MDS_TIMEOUT)).cluster_id
        claims = {}
        for volume in await self._objects.persistent_volumes():
            claim = volume.spec.claim_ref
            if volume.driver == self._driver and claim and claim.uid and volume.status.phase == "Bound":
                # A manually created PersistentVolume may have a malformed handle.
                with suppress(NotFound):
                    if (handle := volume_id.parse(volume.handle)).cluster == cluster_id:
                        claims[handle.number] = claim
        return claims
