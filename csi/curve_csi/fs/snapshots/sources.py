"""Create a shared volume from a snapshot, a backup or another volume.

Within a file system, only metadata is copied. The controller copies the data into any other file system, and the
snapshotclone service restores backups. In each case, CreateVolume fails with a retryable error until the volume is
complete, so that no pod sees a part of it.
"""

import asyncio
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from functools import partial

from curve_csi.fs.backend import FilesystemBackend, check_size
from curve_csi.fs.parameters import Parameters
from curve_csi.fs.snapshots.backups import DirectoryBackups
from curve_csi.fs.snapshots.local import DirectorySnapshots, restore_size
from curve_csi.fs.volume_id import VolumeId
from curve_csi.proto import csi_pb2 as csi
from curve_csi.server.status_codes import SourceNotFound
from curve_csi.snapshots import claims, handles, sources
from curve_csi.snapshots.jobs import Jobs, Report
from curve_csi.spec import capacity, other_driver
from curve_storage.errors import (
    AlreadyExists,
    Corruption,
    FailedPrecondition,
    Overloaded,
    ResourceExhausted,
    SnapshotSpaceFull,
)
from curve_storage.fs.maintenance.session import MaintenanceSession, open_session
from curve_storage.fs.snapshots import restore
from curve_storage.proto import backups_pb2

_MAX_DATA_COPIES = 4
"""The number of concurrent copies between file systems. Their data passes through the controller's memory."""


@dataclass(frozen=True)
class _Source:
    """A backup's ID, or the name of a snapshot or a quota directory in `filesystem`."""

    kind: restore.SourceKind
    name: str
    size: int
    filesystem: str = ""

    @property
    def origin(self) -> str:
        """The `QuotaDirectory.origin` of a volume that was created from this source."""
        return restore.origin_of(self.kind, self.name, self.filesystem)


class DirectorySources:
    """Handles CreateVolume requests that have a content source."""

    def __init__(self, backend: FilesystemBackend, local: DirectorySnapshots, backups: DirectoryBackups) -> None:
        self._backend = backend
        self._local = local
        self._backups = backups
        self._jobs = Jobs()
        self._data_copies = asyncio.Semaphore(_MAX_DATA_COPIES)

    async def create(
        self, content: csi.VolumeContentSource, volume: VolumeId, class_parameters: Parameters, sizes: csi.CapacityRange
    ) -> int:
        """Create the volume, at least as large as its source, unless it already exists. Return its size in bytes.

        Raises:
            SourceNotFound: The source does not exist.
            OutOfRange: The source exceeds the limit in `sizes`, or the file limit of the StorageClass.
            FailedPrecondition: The content is damaged, or the file system has no room for it.
            SnapshotSpaceFull: The snapshots of a clone's source hold too much.
            AlreadyExists: The volume exists with another size or source.
            Aborted: The content is still being copied.
        """
        # A PVC that restores itself can change its source, and must not get the outcome of the earlier job then.
        key = f"{volume} from {sources.id_of(content)}"
        # Look for the volume first, because its source may have been deleted since the first call.
        if key not in self._jobs and await self._backend.find_directory(volume) is None:
            source = await self._resolve(content)
            sources.check_fits(sources.id_of(content), source.size, sizes.limit_bytes)
            required = max(sizes.required_bytes, source.size)
            wanted = csi.CapacityRange(required_bytes=required, limit_bytes=sizes.limit_bytes)
            size = capacity.choose_size(wanted)
            self._jobs.start(key, partial(self._fill, source, volume, class_parameters, size))
        if key in self._jobs:
            await self._jobs.wait(key)
        return await self._check_existing(content, volume, sizes)

    async def _check_existing(
        self, content: csi.VolumeContentSource, volume: VolumeId, sizes: csi.CapacityRange
    ) -> int:
        """Return a volume's size, or raise AlreadyExists if it does not match the request."""
        directory = await self._backend.find_directory(volume)
        if directory is None:
            raise volume.not_found_error()
        check_size(volume, directory.usage.max_bytes, sizes.required_bytes, sizes.limit_bytes)
        # A source that has been deleted since the first call can no longer be compared.
        with suppress(SourceNotFound):
            if not directory.origin or directory.origin != (await self._resolve(content)).origin:
                raise AlreadyExists(
                    f"a volume of this name exists with another source ({directory.origin or 'none'})",
                    where=str(volume),
                    todo="Choose another name, or delete that volume first",
                )
        return directory.usage.max_bytes

    async def _resolve(self, content: csi.VolumeContentSource) -> _Source:
        source_id = sources.id_of(content)
        # Refuse a source that belongs to the block driver. `reading_source` turns NotFound into SourceNotFound.
        other_driver.refuse_content_source(source_id, shared=True)
        with sources.reading_source():
            if content.HasField("volume"):
                volume, directory = await self._backend.get_source(source_id)
                return _Source("clone", volume.directory, restore_size(directory.usage), volume.filesystem)
            if handles.is_backup(source_id):
                backup = await self._backups.get(source_id)
                return _Source("backup", backup.id, claims.size_of(backup))
            parsed, snapshot = await self._local.get(source_id)
            return _Source("snapshot", parsed.name, restore_size(snapshot.trees[0].usage), parsed.filesystem)

    async def _fill(
        self, source: _Source, volume: VolumeId, class_parameters: Parameters, size: int, report: Report
    ) -> None:
        """Create the volume with the content of its source. This runs as a background job."""
        await self._backend.require_filesystem(volume.filesystem)
        copy = self._restore_backup if source.kind == "backup" else self._copy
        try:
            await copy(source, volume, size, class_parameters.file_limit(size), report)
        # These two kinds of ResourceExhausted keep their meaning. Overloaded is temporary, so the call must be retried.
        # SnapshotSpaceFull already reaches the provisioner as a final refusal (see `server.status_codes`).
        except Overloaded, SnapshotSpaceFull:
            raise
        # These would reach the provisioner as UNAVAILABLE, which means that the volume may yet appear. It would then
        # keep trying even after the PVC is deleted.
        except (ResourceExhausted, Corruption) as error:
            raise FailedPrecondition(error.what, where=error.where, todo=error.todo) from error

    async def _restore_backup(self, source: _Source, volume: VolumeId, size: int, files: int, report: Report) -> None:
        target = backups_pb2.Target(path=volume.path, size=size, max_files=files)
        task = await self._backend.backups.rpc.Restore(backups_pb2.RestoreRequest(backup=source.name, target=target))
        await sources.follow_copy(self._backend.backups, task.id, report)

    async def _copy(self, source: _Source, volume: VolumeId, size: int, files: int, report: Report) -> None:
        """Copy a snapshot or a quota directory. `into` is a session with the target's file system, if that differs."""
        cluster = self._backend.cluster
        into: MaintenanceSession | None = None
        target = restore.Target(volume.directory, size, files)
        async with AsyncExitStack() as stack:
            if source.filesystem != volume.filesystem:
                report("the copy is waiting for other copies between file systems")
                await stack.enter_async_context(self._data_copies)
                into = await stack.enter_async_context(open_session(cluster, volume.filesystem))
            report(f"the {'metadata' if into is None else 'data'} of the source is being copied")
            with sources.reading_source():
                session = await stack.enter_async_context(open_session(cluster, source.filesystem))
                if source.kind == "clone":
                    await restore.clone(session, source.name, target, into=into)
                else:
                    await restore.restore(session, source.name, target, into=into)
