"""Create a volume from a snapshot, a backup or another volume.

Within a poolset, the new volume is a clone that is usable at once. Otherwise the snapshotclone service copies the data,
and CreateVolume reports the progress in a retryable error until the copy is complete.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass

from curve_csi.block.backend import DEFAULT_POOLSET, MDS_TIMEOUT, SOURCE_LABEL, BlockBackend, check_compatible
from curve_csi.block.snapshots import ids
from curve_csi.block.snapshots.backups import Backups
from curve_csi.block.snapshots.local import LocalSnapshots
from curve_csi.proto import csi_pb2 as csi
from curve_csi.server.status_codes import SourceNotFound
from curve_csi.spec.validation import require
from curve_storage.client.backups import to_exception
from curve_storage.errors import Aborted, FailedPrecondition, NotFound, OutOfRange, PoolsetFull
from curve_storage.proto import backups_pb2, snapshots_pb2
from curve_storage.proto import mds_pb2 as mds
from curve_storage.units import format_size

COPY_WAIT_SECONDS = 20.0
"""How long one call waits for a copy. This is well below the timeout of the provisioner."""


@dataclass(frozen=True)
class _Source:
    """A backup, or else a volume as of the snapshot `sn`, where 0 means its present content."""

    size: int
    backup: str = ""
    poolset: str = ""
    volume: int = 0
    sn: int = 0


class VolumeSources:
    """Handles CreateVolume requests that have a content source."""

    def __init__(self, backend: BlockBackend) -> None:
        self._backend = backend
        self._local = LocalSnapshots(backend)
        self._backups = Backups(backend)
        self._tasks: dict[str, str] = {}
        """The ID of each unfinished copy by its target path, so that a failure between two calls is reported."""

    async def create(
        self, content: csi.VolumeContentSource, target: mds.CreateVolumeRequest, sizes: csi.CapacityRange
    ) -> mds.Volume:
        """Create the volume, at least as large as its source, or return it if it already exists.

        Raises:
            SourceNotFound: The source does not exist.
            OutOfRange: The source is larger than the limit in `sizes`.
            Aborted: The data is still being copied.
        """
        source_id = require(content.snapshot.snapshot_id or content.volume.volume_id, "volume_content_source")
        target.labels[SOURCE_LABEL] = source_id
        if not sizes.required_bytes:
            target.size = 0
        # Look for the volume first, because its source may have been deleted since the first call.
        with suppress(NotFound):
            existing = await self._backend.get_by_path(target.path)
            check_compatible(existing, target, sizes.limit_bytes)
            if existing.status != mds.VOLUME_STATUS_CLONING:
                self._tasks.pop(target.path, None)
                return existing
        if target.path not in self._tasks:
            source = await self._resolve(source_id, is_volume=content.HasField("volume"))
            if 0 < sizes.limit_bytes < source.size:
                raise OutOfRange(
                    f"the source has {format_size(source.size)}, which exceeds the limit of the new volume",
                    where=source_id,
                    todo="Request at least the size of the source",
                )
            target.size = max(target.size, source.size)
            if source.poolset == (target.poolset or DEFAULT_POOLSET):
                return await self._clone(source, target)
            self._tasks[target.path] = (await self._start_copy(source, target)).id
        return await self._await_copy(target.path)

    async def _resolve(self, source_id: str, *, is_volume: bool) -> _Source:
        try:
            if is_volume:
                volume = await self._backend.get(source_id)
                return _Source(volume.size, poolset=volume.poolset or DEFAULT_POOLSET, volume=volume.id)
            if ids.is_backup(source_id):
                backup = await self._backups.get(source_id)
                return _Source(backup.size, backup=backup.id)
            found = await self._local.get(source_id)
            return _Source(found.size, poolset=found.poolset or DEFAULT_POOLSET, volume=found.volume_id, sn=found.sn)
        except NotFound as error:
            raise SourceNotFound(
                f"cannot find the source of the new volume: {error.what}", where=error.where, todo=error.todo
            ) from error

    async def _clone(self, source: _Source, target: mds.CreateVolumeRequest) -> mds.Volume:
        reference = snapshots_pb2.SnapshotRef(volume=mds.VolumeRef(id=source.volume), sn=source.sn)
        request = snapshots_pb2.CloneRequest(source=reference, target=target)
        return (await self._backend.client.snapshots.Clone(request, timeout=MDS_TIMEOUT)).volume

    async def _start_copy(self, source: _Source, volume: mds.CreateVolumeRequest) -> backups_pb2.Task:
        target = backups_pb2.Target(
            path=volume.path,
            size=volume.size,
            poolset=volume.poolset,
            owner=volume.owner,
            labels=volume.labels,
            throttle=volume.throttle,
        )
        rpc = self._backend.backups.rpc
        if source.backup:
            return await rpc.Restore(backups_pb2.RestoreRequest(backup=source.backup, target=target))
        request = backups_pb2.CopyRequest(volume=mds.VolumeRef(id=source.volume), sn=source.sn, target=target)
        return await rpc.Copy(request)

    async def _await_copy(self, path: str) -> mds.Volume:
        task_id = self._tasks.pop(path)
        task = backups_pb2.Task()
        try:
            async with asyncio.timeout(COPY_WAIT_SECONDS):
                await self._backend.backups.wait(task_id, task.CopyFrom, check=False)
        except TimeoutError:
            self._tasks[path] = task_id
            waiting = f", and the copy is waiting: {to_exception(task.error)}" if task.error.what else ""
            raise Aborted(
                f"{format_size(task.done_bytes)} of {format_size(task.total_bytes)} have been copied{waiting}",
                where=path,
                todo="The PVC is bound when the copy is complete",
            ) from None
        if task.state == backups_pb2.STATE_FAILED:
            error = to_exception(task.error)
            if isinstance(error, PoolsetFull):
                raise error
            # A failed task leaves no volume, which this status code tells the provisioner.
            raise FailedPrecondition(f"cannot copy {task.source}: {error.what}", where=error.where, todo=error.todo)
        return await self._backend.get_by_path(path)
