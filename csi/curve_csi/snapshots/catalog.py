"""Create, find and delete CSI snapshots, each of which is either a local snapshot or a backup.

A *local* snapshot is an ordinary one, stored in the cluster with its source. Both CSI drivers use this module.
`Backups.shared` is true in the one for shared PVCs, and each refuses the volumes of the other.
"""

from contextlib import suppress
from typing import Any, Protocol

from curve_csi.proto import csi_pb2 as csi
from curve_csi.server.locks import OperationLocks
from curve_csi.snapshots import handles, parameters
from curve_csi.snapshots.backups import Backups
from curve_csi.spec import other_driver, validation
from curve_storage.errors import DataLost, NotFound

_TOKEN_PREFIX = "snapshot/"


class LocalCatalog(Protocol):
    """The snapshots of one driver that are stored in the cluster."""

    async def take(self, request: csi.CreateSnapshotRequest) -> csi.Snapshot:
        """Take a snapshot, or return the one that an earlier call has taken. Raises AlreadyExists or NotFound."""

    async def describe(self, csi_id: str) -> csi.Snapshot:
        """Return the snapshot with this ID, or raise NotFound."""

    async def remove(self, csi_id: str) -> None:
        """Delete a snapshot. Raises NotFound, or InvalidArgument if the driver must not delete it."""

    async def list_own(self) -> list[csi.Snapshot]:
        """Return all snapshots that were created through CSI."""


class SnapshotCalls:
    """Implements the snapshot calls of the CSI controller service. The service of each driver inherits them."""

    def __init__(self, local: LocalCatalog, backups: Backups) -> None:
        self._local = local
        self._backups = backups
        self._snapshot_locks = OperationLocks()

    async def CreateSnapshot(self, request: csi.CreateSnapshotRequest, context: Any) -> csi.CreateSnapshotResponse:
        """Take a snapshot. A backup is not ready until its upload has ended, so the caller repeats the request."""
        name = handles.stored_name(request.name)
        source = validation.require(request.source_volume_id, "source_volume_id")
        snapshot_type = parameters.snapshot_type(request.parameters, "VolumeSnapshotClass")
        other_driver.refuse_snapshot_source(source, snapshot_type, shared=self._backups.shared)
        with self._snapshot_locks.hold(f"snapshot {request.name}", "CreateSnapshot"):
            if snapshot_type == "backup":
                snapshot = self._backups.to_csi(await self._backups.create(name, source, request.parameters))
            else:
                snapshot = await self._local.take(request)
        return csi.CreateSnapshotResponse(snapshot=snapshot)

    async def GetSnapshot(self, request: csi.GetSnapshotRequest, context: Any) -> csi.GetSnapshotResponse:
        return csi.GetSnapshotResponse(snapshot=await self._get_snapshot(request.snapshot_id))

    async def _get_snapshot(self, csi_id: str) -> csi.Snapshot:
        if handles.is_backup(csi_id):
            return self._backups.to_csi(await self._backups.get(csi_id))
        return await self._local.describe(csi_id)

    async def DeleteSnapshot(self, request: csi.DeleteSnapshotRequest, context: Any) -> csi.DeleteSnapshotResponse:
        """Delete a snapshot unless it is already gone. Raises InvalidArgument if the driver must not delete it."""
        # A snapshot of a shared volume is gone too if the metadata of its file system is lost.
        with suppress(NotFound, DataLost):
            if handles.is_backup(request.snapshot_id):
                await self._backups.delete(await self._backups.get(request.snapshot_id))
            else:
                await self._local.remove(request.snapshot_id)
        return csi.DeleteSnapshotResponse()

    async def ListSnapshots(self, request: csi.ListSnapshotsRequest, context: Any) -> csi.ListSnapshotsResponse:
        """Return the matching snapshots in the order of their IDs."""
        start = validation.page_start(request.max_entries, request.starting_token, _TOKEN_PREFIX)
        matching = [
            each
            for each in await self._find_snapshots(request.snapshot_id)
            if request.source_volume_id in ("", each.source_volume_id) and _TOKEN_PREFIX + each.snapshot_id > start
        ]
        page = sorted(matching, key=lambda each: each.snapshot_id)[: request.max_entries or None]
        return csi.ListSnapshotsResponse(
            entries=[csi.ListSnapshotsResponse.Entry(snapshot=each) for each in page],
            next_token=validation.page_token(_TOKEN_PREFIX + page[-1].snapshot_id) if len(page) < len(matching) else "",
        )

    async def _find_snapshots(self, csi_id: str) -> list[csi.Snapshot]:
        """Return the snapshot with this ID if it exists, or, without an ID, all that were created through CSI."""
        if csi_id:
            try:
                return [await self._get_snapshot(csi_id)]
            except NotFound:
                return []
        return await self._local.list_own() + await self._backups.list_own()
