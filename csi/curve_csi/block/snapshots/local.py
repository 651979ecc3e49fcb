"""The MDS calls for snapshots that are stored with their volume.

They are *local* as opposed to backups, which has nothing to do with local volumes. `sn` is a snapshot's number within
its volume. A *group* is the snapshots of one VolumeGroupSnapshot.
"""

from collections.abc import Sequence
from contextlib import suppress

from curve_csi.block import volume_id
from curve_csi.block.backend import MDS_TIMEOUT, BlockBackend
from curve_csi.block.snapshots import ids, sets
from curve_csi.proto import csi_pb2 as csi
from curve_csi.snapshots import handles
from curve_csi.spec.labels import CREATOR_LABEL
from curve_storage.errors import AlreadyExists, InvalidArgument, NotFound
from curve_storage.model.pool_names import DEFAULT_POOL
from curve_storage.proto import mds_pb2 as mds
from curve_storage.proto import snapshots_pb2 as pb


def reference_to(snapshot: pb.Snapshot) -> pb.SnapshotRef:
    return pb.SnapshotRef(volume=mds.VolumeRef(id=snapshot.volume_id), sn=snapshot.sn)


class LocalSnapshots:
    """Manages snapshots and group snapshots at the MDS. They remain usable after their volume is deleted.

    It implements `LocalCatalog`, the interface to snapshots that both drivers provide.
    """

    def __init__(self, backend: BlockBackend) -> None:
        self._backend = backend
        self._rpc = backend.client.snapshots

    async def take(self, request: csi.CreateSnapshotRequest) -> csi.Snapshot:
        name = handles.stored_name(request.name)
        source = request.source_volume_id
        # A snapshot schedule may ask for this snapshot to be taken at the same instant as others. This step does that,
        # and `create` then finds the result, or else takes the snapshot alone. A missing volume is no error here,
        # because an earlier call may have taken the snapshot before the volume was deleted.
        with suppress(NotFound):
            await sets.take_with_set(self._backend, name, source, request.parameters)
        (snapshot,) = await self.create(name, [source])
        return await self.to_csi(snapshot)

    async def describe(self, csi_id: str) -> csi.Snapshot:
        return await self.to_csi(await self.get(csi_id))

    async def remove(self, csi_id: str) -> None:
        snapshot = await self.get(csi_id)
        if snapshot.group:
            raise InvalidArgument(
                f"cannot delete the snapshot: it belongs to the group {snapshot.group}",
                where=csi_id,
                todo="Delete the VolumeGroupSnapshot",
            )
        await self.delete(snapshot)

    async def list_own(self) -> list[csi.Snapshot]:
        return [await self.to_csi(each) for each in await self.find(pb.ListRequest()) if CREATOR_LABEL in each.labels]

    async def create(self, name: str, volume_ids: Sequence[str], *, group: bool = False) -> list[pb.Snapshot]:
        """Take snapshots of the volumes at one instant, or return those that an earlier call has taken.

        Raises:
            AlreadyExists: The name is used for other volumes.
        """
        # Look for the snapshots first, because their volumes may have been deleted since the first call.
        if existing := await self.find(pb.ListRequest(name=name)):
            if {(await self.to_csi(each)).source_volume_id for each in existing} != set(volume_ids):
                paths = ", ".join(each.volume_path for each in existing)
                raise AlreadyExists(f"a snapshot of {paths} has this name", where=name, todo="Choose another name")
            return existing
        request = pb.CreateRequest(
            volumes=[mds.VolumeRef(id=(await self._backend.get(each)).id) for each in volume_ids],
            name=name,
            group=group,
            unique_name=True,
            labels={CREATOR_LABEL: self._backend.driver},
        )
        return list((await self._rpc.Create(request, timeout=MDS_TIMEOUT)).snapshots)

    async def get(self, csi_id: str) -> pb.Snapshot:
        """Return the snapshot with this CSI ID, or raise NotFound."""
        parsed = ids.parse_snapshot(csi_id, await self._backend.cluster_id())
        reference = pb.SnapshotRef(volume=mds.VolumeRef(id=parsed.volume.number), sn=parsed.sn)
        return await self._rpc.Get(reference, timeout=MDS_TIMEOUT)

    async def find(self, request: pb.ListRequest) -> list[pb.Snapshot]:
        try:
            return list((await self._rpc.List(request, timeout=MDS_TIMEOUT)).snapshots)
        except NotFound:
            return []

    async def delete(self, snapshot: pb.Snapshot) -> None:
        """Delete a snapshot with the rest of its group. Volumes that were restored from it keep their data.

        Raises:
            InvalidArgument: This driver did not create it.
        """
        if snapshot.labels.get(CREATOR_LABEL) != self._backend.driver:
            raise InvalidArgument(
                "cannot delete the snapshot: it was not created by this driver",
                where=f"{snapshot.volume_path}@{snapshot.name}",
                todo="Delete it with `curve snapshot delete`",
            )
        single = None if snapshot.group else reference_to(snapshot)
        request = pb.DeleteRequest(snapshot=single, group=snapshot.group)
        with suppress(NotFound):
            await self._rpc.Delete(request, timeout=MDS_TIMEOUT)

    async def to_csi(self, snapshot: pb.Snapshot) -> csi.Snapshot:
        cluster = await self._backend.cluster_id()
        volume = volume_id.VolumeId(cluster, snapshot.pool or DEFAULT_POOL, snapshot.volume_id)
        result = csi.Snapshot(
            snapshot_id=str(ids.SnapshotId(volume, snapshot.sn)),
            source_volume_id=str(volume),
            size_bytes=snapshot.size,
            ready_to_use=True,
            group_snapshot_id=snapshot.group and ids.group_id(cluster, snapshot.group),
        )
        result.creation_time.FromMilliseconds(snapshot.created_ms)
        return result
