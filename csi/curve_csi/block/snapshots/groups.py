"""The CSI group controller service, which takes snapshots of several volumes at one instant."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from curve_csi.block.backend import BlockBackend
from curve_csi.block.snapshots import ids
from curve_csi.block.snapshots.local import LocalSnapshots
from curve_csi.proto import csi_pb2 as csi
from curve_csi.proto import csi_pb2_grpc
from curve_csi.snapshots import handles, parameters
from curve_csi.spec import other_driver
from curve_storage.errors import InvalidArgument, NotFound
from curve_storage.proto import snapshots_pb2 as pb


class GroupControllerService(csi_pb2_grpc.GroupControllerServicer):
    """Implements the CSI group controller service for block volumes."""

    def __init__(self, backend: BlockBackend) -> None:
        self._backend = backend
        self._local = LocalSnapshots(backend)

    async def GroupControllerGetCapabilities(
        self, request: csi.GroupControllerGetCapabilitiesRequest, context: Any
    ) -> csi.GroupControllerGetCapabilitiesResponse:
        capability = csi.GroupControllerServiceCapability
        rpc = capability.RPC(type=capability.RPC.CREATE_DELETE_GET_VOLUME_GROUP_SNAPSHOT)
        return csi.GroupControllerGetCapabilitiesResponse(capabilities=[capability(rpc=rpc)])

    async def CreateVolumeGroupSnapshot(
        self, request: csi.CreateVolumeGroupSnapshotRequest, context: Any
    ) -> csi.CreateVolumeGroupSnapshotResponse:
        name = handles.stored_name(request.name)
        if not request.source_volume_ids:
            raise InvalidArgument("the group has no volumes", where="source_volume_ids", todo="Select at least one PVC")
        # This only validates the class's parameters.
        parameters.snapshot_type(request.parameters, "VolumeGroupSnapshotClass")
        for source in request.source_volume_ids:
            # Refuse a shared PVC, which belongs to the other driver. "local" means a snapshot that is not a backup.
            other_driver.refuse_snapshot_source(source, "local", shared=False)
        members = await self._local.create(name, sorted(set(request.source_volume_ids)), group=True)
        return csi.CreateVolumeGroupSnapshotResponse(group_snapshot=await self._to_csi(members))

    async def GetVolumeGroupSnapshot(
        self, request: csi.GetVolumeGroupSnapshotRequest, context: Any
    ) -> csi.GetVolumeGroupSnapshotResponse:
        members = await self._members(request.group_snapshot_id, request.snapshot_ids)
        return csi.GetVolumeGroupSnapshotResponse(group_snapshot=await self._to_csi(members))

    async def DeleteVolumeGroupSnapshot(
        self, request: csi.DeleteVolumeGroupSnapshotRequest, context: Any
    ) -> csi.DeleteVolumeGroupSnapshotResponse:
        with suppress(NotFound):
            members = await self._members(request.group_snapshot_id, request.snapshot_ids)
            # Deleting one member deletes the whole group.
            await self._local.delete(members[0])
        return csi.DeleteVolumeGroupSnapshotResponse()

    async def _members(self, group_id: str, expected: Sequence[str]) -> list[pb.Snapshot]:
        """Return a group's snapshots. Raises NotFound, or InvalidArgument if the caller's list omits one of them."""
        name = ids.parse_group(group_id, await self._backend.cluster_id())
        members = await self._local.find(pb.ListRequest(group=name))
        if not members:
            raise handles.not_found("group snapshot", group_id)
        omitted = {each.snapshot_id for each in (await self._to_csi(members)).snapshots} - set(expected)
        if expected and omitted:
            raise InvalidArgument(
                f"the request omits snapshots that the group also contains: {', '.join(sorted(omitted))}",
                where=group_id,
                todo="Pass the ids of all its snapshots",
            )
        return members

    async def _to_csi(self, members: Sequence[pb.Snapshot]) -> csi.VolumeGroupSnapshot:
        snapshots = [await self._local.to_csi(each) for each in members]
        return csi.VolumeGroupSnapshot(
            group_snapshot_id=snapshots[0].group_snapshot_id,
            snapshots=snapshots,
            creation_time=snapshots[0].creation_time,
            ready_to_use=True,
        )
