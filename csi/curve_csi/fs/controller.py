"""The CSI controller service of the file system driver, which manages volumes and their snapshots.

A *volume* here is the quota directory of a shared PVC. Any number of nodes can mount it, so nothing is attached.

Several methods call `FilesystemBackend.size` only because it raises NotFound for a missing volume.
"""

from collections.abc import Collection
from contextlib import suppress
from typing import Any, NoReturn

from curve_csi.fs import capabilities, parameters, volume_id
from curve_csi.fs.backend import FilesystemBackend
from curve_csi.fs.snapshots.backups import DirectoryBackups
from curve_csi.fs.snapshots.local import DirectorySnapshots
from curve_csi.fs.snapshots.sources import DirectorySources
from curve_csi.kube.deleted_volumes import PersistentVolumeReader, labels_for_trash
from curve_csi.proto import csi_pb2 as csi
from curve_csi.proto import csi_pb2_grpc
from curve_csi.server.locks import OperationLocks
from curve_csi.snapshots.catalog import SnapshotCalls
from curve_csi.spec import capacity, validation
from curve_csi.spec.health import ClusterHealth, Condition, volume_health
from curve_csi.spec.labels import claim_labels
from curve_csi.spec.validation import require
from curve_storage.errors import DataLost, InvalidArgument, NotFound, Unimplemented


class ControllerService(SnapshotCalls, csi_pb2_grpc.ControllerServicer):
    """Implements the CSI controller service for shared volumes, with one operation per volume at a time."""

    def __init__(
        self, backend: FilesystemBackend, driver: str, persistent_volumes: PersistentVolumeReader | None = None
    ) -> None:
        self._persistent_volumes = persistent_volumes
        self._backend = backend
        self._locks = OperationLocks()
        local = DirectorySnapshots(backend, driver)
        backups = DirectoryBackups(backend, driver)
        super().__init__(local, backups)
        self._sources = DirectorySources(backend, local, backups)

    async def CreateVolume(self, request: csi.CreateVolumeRequest, context: Any) -> csi.CreateVolumeResponse:
        require(request.name, "name")
        capabilities.check(request.volume_capabilities)
        class_parameters = parameters.parse(request.parameters)
        parameters.refuse_mutable(request.mutable_parameters)
        size = capacity.choose_size(request.capacity_range)
        cluster = await self._backend.cluster_id()
        validation.refuse_other_cluster(request.parameters, cluster)
        volume = volume_id.create(cluster, class_parameters.filesystem, request.name)
        content = request.volume_content_source if request.HasField("volume_content_source") else None
        with self._locks.hold(str(volume), "CreateVolume"):
            if content is not None:
                size = await self._sources.create(content, volume, class_parameters, request.capacity_range)
            else:
                size = await self._backend.create(volume, class_parameters, size, request.capacity_range.limit_bytes)
            if labels := claim_labels(request.parameters) | class_parameters.labels:
                await self._backend.set_labels(volume, labels)
        attributes = capabilities.volume_attributes(request.volume_capabilities)
        csi_volume = csi.Volume(
            volume_id=str(volume), capacity_bytes=size, content_source=content, volume_context=attributes
        )
        return csi.CreateVolumeResponse(volume=csi_volume)

    async def DeleteVolume(self, request: csi.DeleteVolumeRequest, context: Any) -> csi.DeleteVolumeResponse:
        # A volume whose metadata is lost has nothing left to move to the trash.
        with self._locks.hold(require(request.volume_id, "volume_id"), "DeleteVolume"), suppress(DataLost):
            if self._persistent_volumes:
                await self._record_claim(request.volume_id, self._persistent_volumes)
            await self._backend.delete(request.volume_id)
        return csi.DeleteVolumeResponse()

    async def _record_claim(self, csi_id: str, read: PersistentVolumeReader) -> None:
        """Store the description of the PersistentVolume with a volume, for a later restore from the trash."""
        with suppress(NotFound):
            volume = volume_id.parse(csi_id)
            is_own = volume.cluster == await self._backend.cluster_id()
            directory = await self._backend.find_directory(volume) if is_own else None
            if directory and (labels := await labels_for_trash(directory.labels, csi_id, read)):
                await self._backend.set_labels(volume, labels)

    async def ControllerExpandVolume(
        self, request: csi.ControllerExpandVolumeRequest, context: Any
    ) -> csi.ControllerExpandVolumeResponse:
        require(request.volume_id, "volume_id")
        if not request.HasField("capacity_range"):
            raise InvalidArgument("no capacity range given", where="capacity_range", todo="Specify the requested size")
        with self._locks.hold(request.volume_id, "ControllerExpandVolume"):
            size = await self._backend.grow(request.volume_id, capacity.choose_size(request.capacity_range))
        return csi.ControllerExpandVolumeResponse(capacity_bytes=size, node_expansion_required=False)

    async def ControllerModifyVolume(
        self, request: csi.ControllerModifyVolumeRequest, context: Any
    ) -> csi.ControllerModifyVolumeResponse:
        require(request.volume_id, "volume_id")
        parameters.refuse_mutable(request.mutable_parameters)
        await self._backend.size(request.volume_id)
        return csi.ControllerModifyVolumeResponse()

    async def ValidateVolumeCapabilities(
        self, request: csi.ValidateVolumeCapabilitiesRequest, context: Any
    ) -> csi.ValidateVolumeCapabilitiesResponse:
        require(request.volume_id, "volume_id")
        if not request.volume_capabilities:
            raise InvalidArgument(
                "no volume capability given", where="volume_capabilities", todo="Specify the capabilities to validate"
            )
        await self._backend.size(request.volume_id)
        for capability in request.volume_capabilities:
            if (reason := capabilities.unsupported_reason(capability)) is not None:
                return csi.ValidateVolumeCapabilitiesResponse(message=reason)
        parameters.refuse_mutable(request.mutable_parameters)
        confirmed = csi.ValidateVolumeCapabilitiesResponse.Confirmed(
            volume_context=request.volume_context,
            volume_capabilities=request.volume_capabilities,
            parameters=request.parameters,
        )
        return csi.ValidateVolumeCapabilitiesResponse(confirmed=confirmed)

    async def _page(self, limit: int, token: str) -> tuple[dict[str, int], str]:
        found, last = await self._backend.list_page(limit, validation.page_start(limit, token, volume_id.VERSION))
        return found, validation.page_token(last)

    async def _conditions(self, ids: Collection[str]) -> dict[str, Condition]:
        """Return the health of the volumes with these IDs."""
        health = ClusterHealth(await self._backend.health())
        return {text: health.condition_of_filesystem(volume_id.parse(text).filesystem) for text in ids}

    async def _condition(self, text: str) -> Condition:
        return (await self._conditions([text]))[text]

    async def ListVolumes(self, request: csi.ListVolumesRequest, context: Any) -> csi.ListVolumesResponse:
        found, token = await self._page(request.max_entries, request.starting_token)
        conditions = await self._conditions(found)
        reply = csi.ListVolumesResponse(next_token=token)
        for text, size in found.items():
            status = csi.ListVolumesResponse.VolumeStatus(volume_condition=conditions[text].to_csi())
            reply.entries.add(volume=csi.Volume(volume_id=text, capacity_bytes=size), status=status)
        return reply

    async def ControllerGetVolume(
        self, request: csi.ControllerGetVolumeRequest, context: Any
    ) -> csi.ControllerGetVolumeResponse:
        volume = csi.Volume(volume_id=request.volume_id, capacity_bytes=await self._backend.size(request.volume_id))
        condition = await self._condition(request.volume_id)
        status = csi.ControllerGetVolumeResponse.VolumeStatus(volume_condition=condition.to_csi())
        return csi.ControllerGetVolumeResponse(volume=volume, status=status)

    async def ControllerGetVolumeHealth(
        self, request: csi.ControllerGetVolumeHealthRequest, context: Any
    ) -> csi.ControllerGetVolumeHealthResponse:
        await self._backend.size(request.volume_id)
        health = volume_health(request.volume_id, await self._condition(request.volume_id))
        return csi.ControllerGetVolumeHealthResponse(volume_health=health)

    async def ControllerListVolumeHealth(
        self, request: csi.ControllerListVolumeHealthRequest, context: Any
    ) -> csi.ControllerListVolumeHealthResponse:
        found, token = await self._page(request.max_entries, request.starting_token)
        entries = [volume_health(text, condition) for text, condition in (await self._conditions(found)).items()]
        return csi.ControllerListVolumeHealthResponse(entries=entries, next_token=token)

    async def ControllerGetCapabilities(
        self, request: csi.ControllerGetCapabilitiesRequest, context: Any
    ) -> csi.ControllerGetCapabilitiesResponse:
        capability_type = csi.ControllerServiceCapability
        return csi.ControllerGetCapabilitiesResponse(
            capabilities=[capability_type(rpc=capability_type.RPC(type=kind)) for kind in capabilities.CONTROLLER]
        )

    async def _unimplemented(self, request: Any, context: Any) -> NoReturn:
        raise Unimplemented("the file system driver does not attach volumes or report capacity")

    ControllerPublishVolume = ControllerUnpublishVolume = GetCapacity = _unimplemented
