"""Run failover drills, which let an application start on copies of a standby's data in another namespace.

A drill clones the newest point: the snapshots of all replicated block volumes that the primary took at one instant.
Shared PVCs are restored from their backups. The drill ends when its namespace is deleted.

The steps are:

- `start` makes a clone in `DIRECTORY` for each block PVC. It returns the drill's status, which has an entry in the
  state Reserved for each PVC. It creates no PVCs.
- The kubectl plugin creates PVCs with the same names in the drill's namespace. The driver's CreateVolume (see `guard`)
  finds their entries, and restores the backup or moves the clone out of `DIRECTORY`.
- `follow` sets the entry to Bound, and makes sure that the copy is deleted with its PVC.
- `sweep` deletes the clones that are still in `DIRECTORY` after their drill has ended.

`site` is the snapshotclone service's record of the replication. An entry has `volume` for a block PVC, and `shared` and
possibly `backup` for a shared one. An *installation* is one deployment of the CSI driver, of which several can use the
same Curve cluster.
"""

from collections.abc import Sequence
from contextlib import suppress

from curve_csi.block import volume_id
from curve_csi.block.backend import MDS_TIMEOUT, BlockBackend
from curve_csi.replication import claims, resources
from curve_kube.client import KubeClient
from curve_kube.objects.core import Namespace
from curve_kube.objects.custom import CurveReplication
from curve_kube.objects.storage import PersistentVolume, PersistentVolumeClaim
from curve_kube.replication import ClaimStatus, Drill
from curve_storage.errors import FailedPrecondition, FullCopyRequired, NotFound
from curve_storage.proto import mds_pb2 as mds
from curve_storage.proto import replications_pb2 as pb
from curve_storage.proto import snapshots_pb2
from curve_storage.units import format_time

DIRECTORY = "/csi-drills"
DRILL_LABEL = "csi.drill"
"""Marks the restored directory of a drill's shared PVC, so that it bypasses the trash when it is deleted."""


class Drills:
    """Runs drills, which test a failover by giving copies of a standby site's data to PVCs in another namespace.

    Every method can be repeated.
    """

    def __init__(self, kube: KubeClient, backend: BlockBackend, installation: str) -> None:
        self._kube = kube
        self._backend = backend
        self._installation = installation

    async def start(self, namespace: str, site: pb.Replication, entries: Sequence[ClaimStatus]) -> Drill:
        """Start a drill (a test of a failover) by cloning the newest replicated snapshots for the PVCs of `namespace`.

        Raises:
            FailedPrecondition: The namespace is not usable, or the clones do not fit.
            NotFound: The snapshots have just been replaced by newer ones.
        """
        found = await self._kube.get(Namespace, namespace)
        if found is None or found.is_deleting:
            raise FailedPrecondition(f"the namespace {namespace} is missing or being deleted", todo="Choose another")
        wanted = {each.name: each for each in entries if each.volume or each.shared}
        async for claim in self._kube.list(PersistentVolumeClaim, namespace, only_metadata=True):
            if claim.name in wanted:
                raise FailedPrecondition(f"the PVC {namespace}/{claim.name} exists already", todo="Use a new namespace")
        uid = found.uid
        volumes = {each.key: each for each in site.volumes}
        copies = []
        for name, each in wanted.items():
            clone = await self._clone(uid, volumes[name]) if each.volume else ""
            message = "" if clone or each.backup else "it had no backup when the drill began"
            change = {"state": "Reserved", "message": message, "bound_to": "", "volume": clone}
            copies.append(each.model_copy(update=change))
        return Drill(namespace=namespace, uid=uid, time=format_time(site.last_point.taken_ms), claims=copies)

    async def _clone(self, uid: str, volume: pb.ReplicatedVolume) -> str:
        # `sn` is the number of the volume's snapshot in the newest point, or 0 if it has none. The number 0 would clone
        # the present contents, which may be between two points.
        if not volume.sn:
            raise NotFound(f"the newest replicated state has no snapshot of the PVC {volume.key}")
        # A repeated `start` arrives at the same name, unless a newer point has replaced this one. `sweep` then deletes
        # the earlier clone. `uid` is that of the namespace.
        name = f"{uid}-{volume.volume_id}-{volume.sn}"
        target = self._backend.describe_new(name, 0, pool="", owner="csi", labels={}, encrypted=volume.encrypted)
        target.labels[resources.INSTALLATION_LABEL] = self._installation
        target.path = f"{DIRECTORY}/{name}"
        source = snapshots_pb2.SnapshotRef(volume=mds.VolumeRef(id=volume.volume_id), sn=volume.sn)
        request = snapshots_pb2.CloneRequest(source=source, target=target)
        try:
            reply = await self._backend.client.snapshots.Clone(request, timeout=MDS_TIMEOUT)
        # The MDS cannot let this clone share its source's data, and a drill does not make full copies.
        except FullCopyRequired as error:
            raise FailedPrecondition(
                f"cannot clone {volume.key}: {error.what}", todo="End other drills, or add disks"
            ) from error
        return str(await self._backend.id_of(reply.volume))

    async def follow(self, drill: Drill) -> Drill | None:
        """Return the status of a drill (a test of a failover) with its PVCs updated, or None if its namespace is gone.

        The PersistentVolume of a PVC that has got its copy is given the reclaim policy Delete.
        """
        found = await self._kube.get(Namespace, drill.namespace)
        # Another UID means that the namespace was deleted and created again.
        if found is None or found.uid != drill.uid:
            return None
        return drill.model_copy(update={"claims": [await self._follow_claim(drill, each) for each in drill.claims]})

    async def _follow_claim(self, drill: Drill, entry: ClaimStatus) -> ClaimStatus:
        if entry.state == "Bound":
            return entry
        claim = await self._kube.get(PersistentVolumeClaim, entry.name, drill.namespace)
        if not claim or not (name := claims.bound_volume(claim)):
            return entry
        volume = await self._kube.require(PersistentVolume, name)
        # Only a volume that this cluster has provisioned for this PVC is a copy that nobody needs afterwards. A block
        # PVC must have its clone. A shared PVC has a restored directory, whose name ends with the PVC's UID.
        handle = volume.handle
        is_restored = await self._backend.cluster_id() in handle and handle.endswith(claim.uid)
        has_drill_data = handle == entry.volume if entry.volume else is_restored
        # A PVC is exempt if a user has annotated it as not needing replicated data. Its volume may then have other
        # data, which must not be deleted with the drill.
        if claims.is_exempt(claim) or not has_drill_data:
            return entry.model_copy(update={"message": f"it is bound to {name}, which does not have the drill's data"})
        changes = {"spec": {"persistentVolumeReclaimPolicy": "Delete"}}
        await self._kube.patch(PersistentVolume, name, "", changes, version=volume.metadata.resource_version)
        return entry.model_copy(update={"state": "Bound", "bound_to": name, "message": ""})

    async def sweep(self, replications: Sequence[CurveReplication]) -> None:
        """Delete the clones that were made for failover drills, but that no PVC has taken and no drill still needs.

        Clones of other installations of the driver are left alone.
        """
        statuses = [claims.status_of(each) for each in replications]
        # A drill that is starting may have clones that its status does not list yet.
        if any(each.request and each.request.action == "Drill" and each.request.is_running for each in statuses):
            return
        entries = [each for status in statuses for drill in status.drills for each in drill.claims]
        needed = {volume_id.parse(each.volume).number for each in entries if each.volume}
        with suppress(NotFound):
            request = mds.ListDirectoryRequest(path=DIRECTORY)
            for volume in (await self._backend.client.namespace.ListDirectory(request, timeout=MDS_TIMEOUT)).entries:
                if volume.id not in needed and volume.labels.get(resources.INSTALLATION_LABEL) == self._installation:
                    await self._backend.delete(volume, purge=True)
