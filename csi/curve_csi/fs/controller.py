"""The CSI controller service of the file system driver, which creates, expands, lists and deletes volumes.

It has no attach operation, because any number of nodes can mount a volume.
"""

from __future__ import annotations

from typing import Any, NoReturn

from curve_csi.fs import capabilities, parameters, volume_id
from curve_csi.fs.backend import FilesBackend
from curve_csi.proto import csi_pb2 as csi
from curve_csi.proto import csi_pb2_grpc
from curve_csi.server.locks import OperationLocks
from curve_csi.spec import capacity, validation
from curve_csi.spec.health import Condition, volume_condition, volume_health
from curve_csi.spec.validation import require
from curve_storage.errors import InvalidArgument, Unimplemented


class ControllerService(csi_pb2_grpc.ControllerServicer):
    """Implements the CSI controller service for shared volumes, with one operation per volume at a time."""

    def __init__(self, backend: FilesBackend) -> None:
        self._backend = backend
        self._locks = OperationLocks()

    async def CreateVolume(self, request: csi.CreateVolumeRequest, context: Any) -> csi.CreateVolumeResponse:
        require(request.name, "name")
        capabilities.check(request.volume_capabilities)
        validation.refuse_sources(request)
        chosen = parameters.parse(request.parameters)
        size = capacity.choose(request.capacity_range, "MiB")
        cluster = await self._backend.cluster_id()
        validation.refuse_other_cluster(request.parameters, cluster)
        volume = volume_id.make(cluster, chosen.filesystem, request.name, dedicated=chosen.dedicated)
        with self._locks.hold(str(volume), "CreateVolume"):
            size = await self._backend.create(volume, chosen, size, request.capacity_range.limit_bytes)
        # The operator reads this attribute to see that a PersistentVolume still needs the file system.
        facts = {"filesystem": chosen.filesystem}
        made = csi.Volume(volume_id=str(volume), capacity_bytes=size, volume_context=facts)
        return csi.CreateVolumeResponse(volume=made)

    async def DeleteVolume(self, request: csi.DeleteVolumeRequest, context: Any) -> csi.DeleteVolumeResponse:
        with self._locks.hold(require(request.volume_id, "volume_id"), "DeleteVolume"):
            await self._backend.delete(request.volume_id)
        return csi.DeleteVolumeResponse()

    async def ControllerExpandVolume(
        self, request: csi.ControllerExpandVolumeRequest, context: Any
    ) -> csi.ControllerExpandVolumeResponse:
        require(request.volume_id, "volume_id")
        if not request.HasField("capacity_range"):
            raise InvalidArgument("no capacity range given", where="capacity_range", todo="Specify the requested size")
        with self._locks.hold(request.volume_id, "ControllerExpandVolume"):
            size = await self._backend.grow(request.volume_id, capacity.choose(request.capacity_range, "MiB"))
        return csi.ControllerExpandVolumeResponse(capacity_bytes=size, node_expansion_required=False)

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
            if (reason := capabilities.problem(capability)) is not None:
                return csi.ValidateVolumeCapabilitiesResponse(message=reason)
        confirmed = csi.ValidateVolumeCapabilitiesResponse.Confirmed(
            volume_context=request.volume_context,
            volume_capabilities=request.volume_capabilities,
            parameters=request.parameters,
        )
        return csi.ValidateVolumeCapabilitiesResponse(confirmed=confirmed)

    async def _page(self, limit: int, token: str) -> tuple[dict[str, int], str]:
        found, last = await self._backend.page(limit, validation.page_start(limit, token, volume_id.VERSION))
        return found, validation.page_token(last)

    async def _condition(self) -> Condition:
        return volume_condition(await self._backend.health())

    async def ListVolumes(self, request: csi.ListVolumesRequest, context: Any) -> csi.ListVolumesResponse:
        found, token = await self._page(request.max_entries, request.starting_token)
        status = csi.ListVolumesResponse.VolumeStatus(volume_condition=_told(await self._condition()))
        reply = csi.ListVolumesResponse(next_token=token)
        for text, size in found.items():
            reply.entries.add(volume=csi.Volume(volume_id=text, capacity_bytes=size), status=status)
        return reply

    async def ControllerGetVolume(
        self, request: csi.ControllerGetVolumeRequest, context: Any
    ) -> csi.ControllerGetVolumeResponse:
        volume = csi.Volume(volume_id=request.volume_id, capacity_bytes=await self._backend.size(request.volume_id))
        status = csi.ControllerGetVolumeResponse.VolumeStatus(volume_condition=_told(await self._condition()))
        return csi.ControllerGetVolumeResponse(volume=volume, status=status)

    async def ControllerGetVolumeHealth(
        self, request: csi.ControllerGetVolumeHealthRequest, context: Any
    ) -> csi.ControllerGetVolumeHealthResponse:
        await self._backend.size(request.volume_id)
        health = volume_health(request.volume_id, await self._condition())
        return csi.ControllerGetVolumeHealthResponse(volume_health=health)

    async def ControllerListVolumeHealth(
        self, request: csi.ControllerListVolumeHealthRequest, context: Any
    ) -> csi.ControllerListVolumeHealthResponse:
        found, token = await self._page(request.max_entries, request.starting_token)
        condition = await self._condition()
        entries = [volume_health(text, condition) for text in found]
        return csi.ControllerListVolumeHealthResponse(entries=entries, next_token=token)

    async def ControllerGetCapabilities(
        self, request: csi.ControllerGetCapabilitiesRequest, context: Any
    ) -> csi.ControllerGetCapabilitiesResponse:
        make = csi.ControllerServiceCapability
        return csi.ControllerGetCapabilitiesResponse(
            capabilities=[make(rpc=make.RPC(type=kind)) for kind in capabilities.CONTROLLER]
        )

    async def _not_offered(self, request: Any, context: Any) -> NoReturn:
        raise Unimplemented("the file system driver supports neither attaching volumes nor reporting capacity")

    ControllerPublishVolume = ControllerUnpublishVolume = GetCapacity = _not_offered


def _told(condition: Condition) -> csi.VolumeCondition:
    return csi.VolumeCondition(abnormal=condition.abnormal, message=condition.message)
