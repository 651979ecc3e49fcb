"""The CSI snapshots of shared PVCs that are *local*: stored in their file system, unlike backups.

A *volume* here is a quota directory. A snapshot's `source` is that directory's name, or empty for a whole file system.
"""

import os
from contextlib import suppress
from functools import partial

from curve_csi.fs import volume_id
from curve_csi.fs.backend import FilesystemBackend
from curve_csi.fs.snapshots import ids
from curve_csi.fs.snapshots.ids import SnapshotId
from curve_csi.fs.volume_id import VolumeId
from curve_csi.proto import csi_pb2 as csi
from curve_csi.snapshots import handles, parameters
from curve_csi.snapshots.jobs import Jobs, Report
from curve_csi.spec.labels import CREATOR_LABEL, SOURCE_LABEL
from curve_storage.errors import AlreadyExists, FailedPrecondition, InvalidArgument, NoSpace, NotFound
from curve_storage.fs.admin import snapshot_list
from curve_storage.fs.maintenance.session import open_session
from curve_storage.fs.protocol.model import QuotaUsage
from curve_storage.fs.protocol.snapshots import Snapshot
from curve_storage.fs.snapshots import capture, catalog


def restore_size(usage: QuotaUsage) -> int:
    """Return the bytes that a copy of a volume needs. The volume may have no quota, or may exceed it."""
    return max(usage.max_bytes, usage.bytes)


class DirectorySnapshots:
    """Manages the snapshots of quota directories. They remain usable after their volume is deleted.

    This is the `LocalCatalog` of the file system driver.
    """

    def __init__(self, backend: FilesystemBackend, driver: str) -> None:
        self._backend = backend
        self._driver = driver
        self._jobs = Jobs()

    async def take(self, request: csi.CreateSnapshotRequest) -> csi.Snapshot:
        """Take a snapshot, or return the one that an earlier call has taken. Raises Aborted until it is complete."""
        source = request.source_volume_id
        wanted = ids.create(await self._backend.cluster_id(), volume_id.parse(source).filesystem, request.name)
        key = str(wanted)
        # Look for the snapshot first, because its volume may have been deleted since the first call.
        if key not in self._jobs and await self._find(wanted) is None:
            volume, _ = await self._backend.get_source(source)
            # Only Kubernetes' snapshotter sidecar sends this parameter. Kubernetes never reuses a snapshot's name, so
            # its requests skip the check, which would make them depend on all other file systems.
            if parameters.CONTENT_NAME not in request.parameters:
                await self._refuse_used_name(wanted, source)
            self._jobs.start(key, partial(self._capture, volume, wanted.name))
        # Taking a snapshot can outlast this call, so it runs as a background job. The wait raises Aborted if the job is
        # still running after a while, and the caller's retry then waits for the same job.
        if key in self._jobs:
            await self._jobs.wait(key)
        snapshot = await self.describe(key)
        _check_source(snapshot, source)
        return snapshot

    async def describe(self, csi_id: str) -> csi.Snapshot:
        return _to_csi(*await self.get(csi_id))

    async def remove(self, csi_id: str) -> None:
        parsed, snapshot = await self.get(csi_id)
        if snapshot.labels.get(CREATOR_LABEL) != self._driver:
            raise InvalidArgument(
                "cannot delete the snapshot: it was not created by this driver",
                where=csi_id,
                todo="Delete it with `curve fs snapshot delete`",
            )
        async with self._backend.access(parsed.filesystem) as metadata:
            await catalog.delete(metadata, parsed.name)

    async def list_own(self) -> list[csi.Snapshot]:
        cluster = await self._backend.cluster_id()
        found: list[csi.Snapshot] = []
        for filesystem in await self._backend.ready_filesystems():
            # The file system may have been deleted since it was listed.
            with suppress(NotFound):
                async with self._backend.access(filesystem) as metadata:
                    own = [each for each in await snapshot_list.list_all(metadata) if CREATOR_LABEL in each.labels]
                found += [_to_csi(SnapshotId(cluster, filesystem, each.name), each) for each in own]
        return found

    async def get(self, csi_id: str) -> tuple[SnapshotId, Snapshot]:
        """Look up a snapshot by its CSI ID, and return the parsed ID and the snapshot.

        Raises NotFound, or InvalidArgument if the snapshot covers a whole file system instead of one quota directory.
        """
        parsed = ids.parse(csi_id, await self._backend.cluster_id())
        snapshot = await self._find(parsed)
        if snapshot is None:
            raise handles.not_found("snapshot", csi_id)
        if not snapshot.source:
            raise InvalidArgument(
                "cannot use the snapshot for a PVC: it covers a whole file system",
                where=csi_id,
                todo="Restore it with `curve fs snapshot restore`",
            )
        return parsed, snapshot

    async def _find(self, wanted: SnapshotId) -> Snapshot | None:
        try:
            async with self._backend.access(wanted.filesystem) as metadata:
                return await catalog.find(metadata, wanted.name)
        except NotFound:
            return None

    async def _refuse_used_name(self, wanted: SnapshotId, source: str) -> None:
        """Raise AlreadyExists if a snapshot of another volume has the name. CSI requires that across file systems."""
        for each in await self.list_own():
            if ids.parse(each.snapshot_id, wanted.cluster).name == wanted.name:
                _check_source(each, source)

    async def _capture(self, volume: VolumeId, name: str, report: Report) -> None:
        report("the metadata of the volume is being copied")
        labels = {CREATOR_LABEL: self._driver, SOURCE_LABEL: str(volume)}
        try:
            async with open_session(self._backend.cluster, volume.filesystem) as session:
                await capture.create(session, name, volume.directory, labels=labels)
        # With the original status code, the sidecar would not let the user delete the VolumeSnapshot.
        except NoSpace as error:
            raise FailedPrecondition(error.what, where=error.where, todo=error.todo) from error


def _check_source(snapshot: csi.Snapshot, source: str) -> None:
    if snapshot.source_volume_id != source:
        raise AlreadyExists(
            f"a snapshot of {snapshot.source_volume_id} has this name",
            where=snapshot.snapshot_id,
            todo="Choose another name",
        )


def _to_csi(parsed: SnapshotId, snapshot: Snapshot) -> csi.Snapshot:
    volume = VolumeId(parsed.cluster, parsed.filesystem, os.fsdecode(snapshot.source))
    result = csi.Snapshot(
        snapshot_id=str(parsed),
        source_volume_id=snapshot.labels.get(SOURCE_LABEL, str(volume)),
        size_bytes=restore_size(snapshot.trees[0].usage),
        ready_to_use=True,
    )
    result.creation_time.FromNanoseconds(snapshot.time)
    return result
