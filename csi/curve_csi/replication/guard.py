"""Wrap a driver's controller service, so that PVCs get their replicated data and cannot harm a standby's volumes.

A replication copies PVCs from a primary site to a standby site. At the standby, CreateVolume fails for a replicated
PVC, which therefore stays Pending. After the site is promoted, the same call returns the replicated data. Calls that a
guard does not define go to the wrapped service unchanged.

The guard decides nothing itself. It follows the status of the CurveReplications, which has an `entry` for each PVC:
`entry.volume` is the replicated block volume, or `entry.backup` the backup of a shared one. A *drill* tests a failover
by giving copies of that data to the PVCs of another namespace. A drill has entries of its own, whose volumes are clones
that have been made already.
"""

from contextlib import suppress
from typing import Any

from curve_csi.block import capabilities, io_limits, parameters, volume_id
from curve_csi.block.backend import MDS_TIMEOUT, NAME_LABEL, BlockBackend
from curve_csi.fs import volume_id as fs_id
from curve_csi.fs.backend import FilesystemBackend
from curve_csi.kube.claims import read_claim
from curve_csi.proto import csi_pb2 as csi
from curve_csi.replication import claims, provisioning, resources
from curve_csi.replication.drills import DRILL_LABEL
from curve_csi.server.locks import OperationLocks
from curve_csi.snapshots.handles import BACKUP_BY_UUID
from curve_csi.spec import capacity, topology
from curve_csi.spec.labels import CREATOR_LABEL, claim_labels
from curve_kube.client import KubeClient
from curve_kube.objects.custom import CurveReplication
from curve_kube.replication import ClaimStatus
from curve_storage.client.cluster import Cluster
from curve_storage.errors import AlreadyExists, FailedPrecondition, NotFound, Unavailable
from curve_storage.fs.admin import quotas
from curve_storage.proto import mds_pb2 as mds
from curve_storage.telemetry.claims import NOT_PRIMARY
from curve_storage.untrusted import shell_word


class Guard:
    """Wraps the CSI controller service `inner`, so that a replicated PVC gets its data instead of an empty volume.

    If it cannot read the CurveReplications, it creates no volume.
    """

    def __init__(self, inner: Any, kube: KubeClient, namespace: str, cluster: Cluster, driver: str) -> None:
        self._inner = inner
        self._kube = kube
        self._namespace = namespace
        self._cluster = cluster
        self._backend = BlockBackend(cluster.mds, driver, cluster.config.tls)
        self._locks = OperationLocks()

    def __getattr__(self, method: str) -> Any:
        return getattr(self._inner, method)

    async def _list_replications(self) -> list[CurveReplication]:
        return await self._kube.list_all(CurveReplication, self._namespace, strict=True, missing_ok=True)

    async def CreateVolume(self, request: csi.CreateVolumeRequest, context: Any) -> csi.CreateVolumeResponse:
        response: csi.CreateVolumeResponse
        # A request without a PVC, or one for which `choose_source` finds no entry, gets an ordinary volume.
        if claim := await read_claim(self._kube, request):
            try:
                source = provisioning.choose_source(await self._list_replications(), claim)
            except FailedPrecondition as error:
                # The mark keeps the PVC from ever getting an empty volume, even if the CurveReplication is deleted. It
                # is not set while this site may turn out to be the primary, where a new PVC should get one.
                if not isinstance(error, provisioning.RoleUndecided):
                    await resources.mark_waiting(self._kube, claim)
                raise
            if source:
                entry, is_drill = source
                # `entry.manifest` describes the PVC at the primary.
                if problem := claims.check_volume_mode(claim, entry.manifest):
                    raise _refusal(problem)
                response = csi.CreateVolumeResponse(volume=await self._provide(request, entry, is_drill=is_drill))
                # The replicated data takes the place of a PVC's dataSource. The reply must still name that source, or
                # the provisioner would delete the volume.
                if request.HasField("volume_content_source"):
                    response.volume.content_source.CopyFrom(request.volume_content_source)
                return response
        created: csi.CreateVolumeResponse = await self._inner.CreateVolume(request, context)
        return created

    async def _provide(self, request: csi.CreateVolumeRequest, entry: ClaimStatus, *, is_drill: bool) -> csi.Volume:
        """Return a volume with the data of `entry`."""
        raise NotImplementedError


def _refusal(cause: str) -> FailedPrecondition:
    return FailedPrecondition(
        f"the PVC cannot get its replicated data: {cause}", todo="See `kubectl curve replication status`"
    )


class BlockGuard(Guard):
    """Wraps the block driver's controller service, so that new PVCs get their replicated volumes.

    The PVCs of a drill (a test of a failover) get clones. Standby copies are protected from deletion and expansion.
    """

    async def _provide(self, request: csi.CreateVolumeRequest, entry: ClaimStatus, *, is_drill: bool) -> csi.Volume:
        if not entry.volume:
            raise _refusal("it needs a StorageClass for shared volumes")
        capabilities.check(request.volume_capabilities)
        wanted = parameters.parse(request.parameters)
        with self._locks.hold(entry.volume, "CreateVolume"):
            volume = await self._backend.get(entry.volume)
            if wanted.encrypted and not volume.encrypted:
                raise _refusal("its StorageClass requires encryption, but the primary's volume is not encrypted")
            # Two PersistentVolumes must not share a volume. One with the request's name is this PVC's own.
            other = await resources.find_persistent_volume(self._kube, entry.volume, volume.labels)
            if other and other.name != request.name:
                raise _refusal(f"the volume still has the PersistentVolume {other.name}")
            await self._adopt(request, wanted, volume, is_drill=is_drill)
        reply = await self._inner.ControllerGetVolume(csi.ControllerGetVolumeRequest(volume_id=entry.volume), None)
        result: csi.Volume = reply.volume
        # Describe the volume as the block driver's CreateVolume would. COPIED makes the node mount the file system that
        # the volume has, whichever type the StorageClass names.
        result.volume_context.update({**wanted.context(), parameters.COPIED: "true"})
        if volume.encrypted:
            result.volume_context[parameters.ENCRYPTED] = "true"
        if wanted.accessibility == "zone" and not result.accessible_topology:
            requirements = request.accessibility_requirements
            named = [each.segments for each in (*requirements.requisite, *requirements.preferred)]
            result.accessible_topology.extend(csi.Topology(segments=zone) for zone in topology.zones(named))
        return result

    async def _adopt(
        self, request: csi.CreateVolumeRequest, wanted: parameters.Parameters, volume: mds.Volume, *, is_drill: bool
    ) -> None:
        """Give a volume the size, labels, limits and path of one that was created for the request.

        The rest of the driver can then treat it like any other. Every step can be repeated, because the entry refers to
        the volume by its ID. The clone of a drill is labeled to bypass the trash when it is deleted.
        """
        namespace = self._cluster.mds.namespace
        reference = mds.VolumeRef(id=volume.id)
        if volume.size < (size := capacity.choose_size(request.capacity_range)):
            await self._backend.extend(volume, size)
        labels = {
            NAME_LABEL: request.name,
            CREATOR_LABEL: self._backend.driver,
            parameters.PURGE_LABEL: "purge" if is_drill else wanted.on_delete,
            **claim_labels(request.parameters),
            **wanted.labels,
        }
        limits = io_limits.parse_mutable(request.mutable_parameters).applied_to(
            wanted.limits.applied_to(mds.Throttle())
        )
        update = mds.UpdateVolumeRequest(volume=reference, labels=labels, throttle=limits)
        await namespace.UpdateVolume(update, timeout=MDS_TIMEOUT)
        with suppress(AlreadyExists):
            directory = mds.CreateDirectoryRequest(path=volume_id.DIRECTORY, owner=wanted.owner)
            await namespace.CreateDirectory(directory, timeout=MDS_TIMEOUT)
        rename = mds.RenameVolumeRequest(volume=reference, target_path=volume_id.path_for(request.name))
        await namespace.RenameVolume(rename, timeout=MDS_TIMEOUT)

    async def _find_standby(self, csi_id: str) -> str:
        """Return the name of the CurveReplication for which a volume is a standby's copy, or ""."""
        return provisioning.find_standby_of(await self._list_replications(), csi_id)

    async def DeleteVolume(self, request: csi.DeleteVolumeRequest, context: Any) -> Any:
        # At a standby, report success without deleting anything. The PersistentVolume then goes away, and the volume
        # waits for the next PVC of that name.
        if await self._find_standby(request.volume_id):
            return csi.DeleteVolumeResponse()
        return await self._inner.DeleteVolume(request, context)

    async def ControllerExpandVolume(self, request: csi.ControllerExpandVolumeRequest, context: Any) -> Any:
        # A standby's volume gets its size from the primary. Once it has grown, the request can succeed.
        name = await self._find_standby(request.volume_id)
        if name and (await self._backend.get(request.volume_id)).size < request.capacity_range.required_bytes:
            raise Unavailable(
                f"cannot expand the volume yet: {NOT_PRIMARY} {name}",
                todo="Expand the PVC at the primary",
            )
        return await self._inner.ControllerExpandVolume(request, context)

    async def ControllerPublishVolume(self, request: csi.ControllerPublishVolumeRequest, context: Any) -> Any:
        # If the other site has deleted or replaced a PVC, its old volume is kept here but is no longer replicated. The
        # MDS would attach it, and the pods that wait for this site's PVC would start on outdated data.
        outdated = provisioning.list_outdated_volumes(await self._list_replications())
        if outdated and (await self._backend.get(request.volume_id)).path in outdated:
            raise FailedPrecondition(
                "cannot attach the volume: the other site has replaced or deleted its PVC",
                todo="See `kubectl curve replication status`",
            )
        try:
            return await self._inner.ControllerPublishVolume(request, context)
        except FailedPrecondition as error:
            # The MDS itself refuses to attach a standby's volume. This only gives that error a better explanation.
            if name := await self._find_standby(request.volume_id):
                raise FailedPrecondition(
                    f"cannot attach the volume: {NOT_PRIMARY} {name}",
                    todo=f"The pod starts after `kubectl curve replication promote {shell_word(name)}`",
                ) from error
            raise


class SharedGuard(Guard):
    """Wraps the file system driver's controller service, so that replicated shared PVCs are restored from backups.

    This also applies to the PVCs of a drill (a test of a failover).
    """

    async def _provide(self, request: csi.CreateVolumeRequest, entry: ClaimStatus, *, is_drill: bool) -> csi.Volume:
        if not entry.shared:
            raise _refusal("it needs a StorageClass for block volumes")
        restore = csi.CreateVolumeRequest()
        restore.CopyFrom(request)
        restore.volume_content_source.snapshot.snapshot_id = BACKUP_BY_UUID + entry.backup
        result: csi.Volume = (await self._inner.CreateVolume(restore, None)).volume
        if is_drill:
            await FilesystemBackend(self._cluster).set_labels(fs_id.parse(result.volume_id), {DRILL_LABEL: "true"})
        return result

    async def DeleteVolume(self, request: csi.DeleteVolumeRequest, context: Any) -> Any:
        # The copy of a drill bypasses the trash, unless the ID belongs to another cluster, whose names may be the same.
        # The wrapped service then finds it gone, and reports success.
        with suppress(NotFound):
            volume = fs_id.parse(request.volume_id)
            directory = await FilesystemBackend(self._cluster).find_directory(volume)
            if directory and DRILL_LABEL in directory.labels and volume.cluster == await self._backend.cluster_id():
                await quotas.delete(self._cluster, volume.filesystem, volume.directory, to_trash=False)
        return await self._inner.DeleteVolume(request, context)
