"""Create a volume from a snapshot, a backup or another volume.

Within a pool, the new volume is a clone that is usable at once, provided that its source's disks can hold it and
that both or neither are encrypted. So is a volume from a backup, whose data follows in the background. Otherwise the
snapshotclone service copies the data, and CreateVolume reports the progress in a retryable error until it is complete.
"""

from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from curve_csi.block.backend import MDS_TIMEOUT, BlockBackend, check_compatible
from curve_csi.block.snapshots.backups import BlockBackups
from curve_csi.block.snapshots.local import LocalSnapshots
from curve_csi.proto import csi_pb2 as csi
from curve_csi.snapshots import handles, sources
from curve_csi.snapshots.jobs import Jobs
from curve_csi.spec import other_driver
from curve_csi.spec.labels import SOURCE_LABEL
from curve_storage.client.backups import STAGING_DIRECTORY
from curve_storage.errors import Corruption, FailedPrecondition, FullCopyRequired, NotFound, Unavailable
from curve_storage.model.pool_names import DEFAULT_POOL, is_local_pool
from curve_storage.proto import backups_pb2, snapshots_pb2
from curve_storage.proto import mds_pb2 as mds


@dataclass(frozen=True)
class _Source:
    """A backup, or else a volume as of the snapshot `sn`, where 0 means its present content."""

    size: int
    backup: str = ""
    pool: str = ""
    volume: int = 0
    sn: int = 0


class VolumeSources:
    """Handles CreateVolume requests that have a content source."""

    def __init__(self, backend: BlockBackend) -> None:
        self._backend = backend
        self._local = LocalSnapshots(backend)
        self._backups = BlockBackups(backend)
        # The background jobs that each follow one copy of the snapshotclone service, by the path of its new volume.
        self._copies = Jobs()

    def is_copying(self, path: str) -> bool:
        """Return whether an earlier CreateVolume call has started a copy to `path`, with no outcome reported yet."""
        return path in self._copies

    async def find_local_copy(self, path: str) -> mds.Volume | None:
        """Return the local volume that a restore or copy is still filling and will then rename to `path`, or None.

        A repeated CreateVolume must continue on the node of that volume, and any replica of the controller may have
        started the copy. Until it is complete, the volume is in STAGING_DIRECTORY under the ID of its task, and only
        the task knows the final path. The MDS is asked first, so that clones need the snapshotclone service only while
        there is such a volume.
        """
        request = mds.ListDirectoryRequest(path=STAGING_DIRECTORY)
        staged: list[mds.Volume] = []
        with suppress(NotFound):
            staged += (await self._backend.client.namespace.ListDirectory(request, timeout=MDS_TIMEOUT)).entries
        for volume in (each for each in staged if is_local_pool(each.pool)):
            with suppress(NotFound):
                task = await self._backend.backups.rpc.GetTask(backups_pb2.TaskRef(id=volume.path.rpartition("/")[2]))
                if task.target == path and task.state == backups_pb2.STATE_RUNNING:
                    return volume
        return None

    async def create(
        self, content: csi.VolumeContentSource, target: mds.CreateVolumeRequest, sizes: csi.CapacityRange
    ) -> mds.Volume:
        """Create the volume, at least as large as its source, or return it if it already exists.

        Raises:
            SourceNotFound: The source does not exist.
            OutOfRange: The source is larger than the limit in `sizes`.
            Aborted: The data is still being copied.
        """
        source_id = sources.id_of(content)
        other_driver.refuse_content_source(source_id, shared=False)
        target.labels[SOURCE_LABEL] = source_id
        # Without a requested size, the volume gets the size of its source instead of the default.
        if not sizes.required_bytes:
            target.size = 0
        # Look for the volume first, because its source may have been deleted since the first call.
        with suppress(NotFound):
            existing = await self._backend.get_by_path(target.path)
            check_compatible(existing, target, sizes.limit_bytes)
            # A clone in this status is incomplete, and repeating the request to the MDS completes it. A copy that this
            # process is following must be waited for below, which also forgets it.
            if existing.status != mds.VOLUME_STATUS_CLONING and target.path not in self._copies:
                return existing
        if target.path not in self._copies:
            source = await self._resolve(source_id, is_volume=content.HasField("volume"))
            sources.check_fits(source_id, source.size, sizes.limit_bytes)
            target.size = max(target.size, source.size)
            # A backup has no pool, so it is never cloned.
            if source.pool == (target.pool or DEFAULT_POOL):
                try:
                    return await self._clone(source, target)
                except FullCopyRequired as refusal:
                    task = await self._copy_instead(source, target, refusal)
            else:
                task = await self._start_copy(source, target)
            # A volume from a backup is usable at once, so there is no need to wait for its data.
            if source.backup:
                return await self._backend.get_by_path(target.path)
            self._copies.start(target.path, partial(sources.follow_copy, self._backend.backups, task.id))
        await self._copies.wait(target.path)
        return await self._backend.get_by_path(target.path)

    async def _resolve(self, source_id: str, *, is_volume: bool) -> _Source:
        with sources.reading_source():
            if is_volume:
                volume = await self._backend.get(source_id)
                return _Source(volume.size, pool=volume.pool or DEFAULT_POOL, volume=volume.id)
            if handles.is_backup(source_id):
                backup = await self._backups.get(source_id)
                return _Source(backup.size, backup=backup.id)
            found = await self._local.get(source_id)
            return _Source(found.size, pool=found.pool or DEFAULT_POOL, volume=found.volume_id, sn=found.sn)

    async def _clone(self, source: _Source, target: mds.CreateVolumeRequest) -> mds.Volume:
        reference = snapshots_pb2.SnapshotRef(volume=mds.VolumeRef(id=source.volume), sn=source.sn)
        request = snapshots_pb2.CloneRequest(source=reference, target=target)
        return (await self._backend.client.snapshots.Clone(request, timeout=MDS_TIMEOUT)).volume

    async def _copy_instead(
        self, source: _Source, target: mds.CreateVolumeRequest, refusal: FullCopyRequired
    ) -> backups_pb2.Task:
        """Start a full copy because the MDS has refused a clone. If that fails too, the error gives both causes."""
        try:
            return await self._start_copy(source, target)
        except Unavailable as error:
            raise Unavailable(
                f"{refusal.what}. A full copy cannot start: {error.what}", where=target.path, todo=error.todo
            ) from error

    async def _start_copy(self, source: _Source, volume: mds.CreateVolumeRequest) -> backups_pb2.Task:
        target = backups_pb2.Target(
            path=volume.path,
            size=volume.size,
            pool=volume.pool,
            owner=volume.owner,
            labels=volume.labels,
            throttle=volume.throttle,
            encrypted=volume.encrypted,
        )
        rpc = self._backend.backups.rpc
        if source.backup:
            try:
                return await rpc.Restore(backups_pb2.RestoreRequest(backup=source.backup, target=target, instant=True))
            # This status code tells the provisioner that no volume was created.
            except Corruption as error:
                raise FailedPrecondition(
                    f"cannot restore the backup: {error.what}", where=error.where, todo=error.todo
                ) from error
        request = backups_pb2.CopyRequest(volume=mds.VolumeRef(id=source.volume), sn=source.sn, target=target)
        return await rpc.Copy(request)
