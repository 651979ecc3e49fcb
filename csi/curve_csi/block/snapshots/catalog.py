"""Create, find and delete CSI snapshots, each of which is either a local snapshot or a backup."""

from __future__ import annotations

from contextlib import suppress

from curve_csi.block import parameters
from curve_csi.block.backend import CREATOR_LABEL, BlockBackend
from curve_csi.block.snapshots import backups, ids
from curve_csi.block.snapshots.local import LocalSnapshots
from curve_csi.proto import csi_pb2 as csi
from curve_csi.spec import validation
from curve_storage.errors import InvalidArgument, NotFound
from curve_storage.proto import snapshots_pb2

_TOKEN_PREFIX = "snapshot/"


class SnapshotCatalog:
    """Implements the snapshot calls of the CSI controller service."""

    def __init__(self, backend: BlockBackend) -> None:
        self._local = LocalSnapshots(backend)
        self._backups = backups.Backups(backend)

    async def create(self, request: csi.CreateSnapshotRequest) -> csi.Snapshot:
        """Take a snapshot. A backup is not ready until its upload has ended, so the caller repeats the request."""
        name = ids.stored_name(request.name)
        source = validation.require(request.source_volume_id, "source_volume_id")
        if parameters.snapshot_type(request.parameters, "VolumeSnapshotClass") == "backup":
            return backups.to_csi(await self._backups.create(name, source, request.parameters))
        (snapshot,) = await self._local.create(name, [source])
        return await self._local.to_csi(snapshot)

    async def get(self, csi_id: str) -> csi.Snapshot:
        if ids.is_backup(csi_id):
            return backups.to_csi(await self._backups.get(csi_id))
        return await self._local.to_csi(await self._local.get(csi_id))

    async def delete(self, csi_id: str) -> None:
        """Delete a snapshot unless it is already gone. Raises InvalidArgument for a member of a group."""
        with suppress(NotFound):
            if ids.is_backup(csi_id):
                await self._backups.delete(await self._backups.get(csi_id))
                return
            snapshot = await self._local.get(csi_id)
            if snapshot.group:
                raise InvalidArgument(
                    f"cannot delete the snapshot: it belongs to the group {snapshot.group}",
                    where=csi_id,
                    todo="Delete the VolumeGroupSnapshot",
                )
            await self._local.delete(snapshot)

    async def list_page(self, request: csi.ListSnapshotsRequest) -> csi.ListSnapshotsResponse:
        """Return the matching snapshots in the order of their IDs."""
        start = validation.page_start(request.max_entries, request.starting_token, _TOKEN_PREFIX)
        matching = [
            each
            for each in await self._candidates(request.snapshot_id)
            if request.source_volume_id in ("", each.source_volume_id) and _TOKEN_PREFIX + each.snapshot_id > start
        ]
        page = sorted(matching, key=lambda each: each.snapshot_id)[: request.max_entries or None]
        return csi.ListSnapshotsResponse(
            entries=[csi.ListSnapshotsResponse.Entry(snapshot=each) for each in page],
            next_token=validation.page_token(_TOKEN_PREFIX + page[-1].snapshot_id) if len(page) < len(matching) else "",
        )

    async def _candidates(self, csi_id: str) -> list[csi.Snapshot]:
        """Return the snapshot with this ID if it exists, or, without an ID, all that were created through CSI."""
        if csi_id:
            try:
                return [await self.get(csi_id)]
            except NotFound:
                return []
        local = await self._local.find(snapshots_pb2.ListRequest())
        found = [await self._local.to_csi(each) for each in local if CREATOR_LABEL in each.labels]
        if await self._backups.is_service_running():
            found += [backups.to_csi(each) for each in await self._backups.find() if CREATOR_LABEL in each.labels]
        return found
