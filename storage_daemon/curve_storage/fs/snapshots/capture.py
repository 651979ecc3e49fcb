"""Take a snapshot of a quota directory or of a whole file system.

1. Each partition starts to keep the slices that are removed from the source, and stops granting leases in it.
2. The existing leases are recalled, so that the metaservers have all changes that applications have completed.
3. A point-in-time view of each partition is opened. If there are several, all are frozen until all views are open.
4. The trees are read from the views and stored as pages, which add their references to the objects.
5. The snapshot gets its name.

A *slice* is the record of one written range of a file. It refers to objects, which a snapshot shares instead of copying
them. Step 1 keeps them from being deleted before step 4 has added its references. A *lease* lets a mount make changes
that the metaservers do not have yet. A *frozen* partition delays all changes of files. A *tree* is the content of one
quota directory, or the files outside all of them, and a *page* is as much of its metadata as fits into one command.

The ban on leases and the freeze expire by themselves, so that a crash here cannot block the mounts. Each view is
therefore checked afterwards, and the snapshot starts again if one was opened too late.
"""

import asyncio
import errno
import os
import re
import secrets
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Final

from curve_storage.aio.backoff import Backoff
from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.errors import Aborted, AlreadyExists, InvalidArgument, SnapshotSpaceFull, Unavailable
from curve_storage.fs.admin import quotas
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.maintenance.session import MaintenanceSession
from curve_storage.fs.maintenance.view import View
from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.partition import decode_quota_dir
from curve_storage.fs.metadata.state import PartitionState
from curve_storage.fs.protocol.model import INO_BITS, ROOT_INO, QuotaDirectory, QuotaUsage
from curve_storage.fs.protocol.requests.base import BaseCommand, Reply
from curve_storage.fs.protocol.requests.quotas import GetUsage
from curve_storage.fs.protocol.requests.snapshots import (
    AddSnapshotPage,
    BeginCapture,
    BeginSnapshot,
    CommitSnapshot,
    QuiesceWriters,
    ResumeWriters,
    UnpinSnapshot,
)
from curve_storage.fs.protocol.snapshots import Snapshot, SnapshotTree
from curve_storage.fs.snapshots import admission, catalog, cleanup
from curve_storage.fs.snapshots.tree_reader import TreeReader
from curve_storage.telemetry.claims import CLAIM_LABEL

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.:-]{0,254}")
_MAX_ATTEMPTS: Final = 8


async def create(
    session: MaintenanceSession,
    name: str,
    source: str | None,
    labels: Mapping[str, str] | None = None,
    *,
    for_backup: bool = False,
) -> Snapshot:
    """Take a snapshot of the quota directory `source`, or with None of the file system. An existing one is returned.

    With `for_backup`, it is normally exempt from the limits on space; see `snapshot_space.is_backup_exempt`.

    Raises:
        SnapshotSpaceFull: The quota directory's snapshots hold too much, or a metaserver has no room for another one.
        NotFound: The quota directory does not exist.
        AlreadyExists: A snapshot of another source has this name.
        CurveError: A name is invalid, or the metaservers are unavailable.
    """
    if not _NAME.fullmatch(name):
        raise InvalidArgument(
            f"{name!r} is not a valid name for a snapshot",
            todo="Use up to 255 letters, digits and the characters _ . : - and begin with a letter or a digit",
        )
    if (snapshot := await catalog.find(session.metadata, name)) is None:
        async with temporary(session, source, for_backup=for_backup) as taken:
            taken.name = name
            taken.labels = dict(labels or {})
            snapshot = (await session.metadata.execute(ROOT_INO, CommitSnapshot(taken))).snapshot
    assert snapshot is not None
    # The snapshot may be one that existed, or one that a concurrent call has named first.
    if snapshot.source != os.fsencode(source or ""):
        raise AlreadyExists(
            f"cannot create the snapshot {name!r}: a snapshot of /{os.fsdecode(snapshot.source)} has this name",
            where=session.filesystem.name,
            todo="Choose another name",
        )
    return snapshot


@asynccontextmanager
async def temporary(
    session: MaintenanceSession, source: str | None, *, for_backup: bool = False
) -> AsyncIterator[Snapshot]:
    """Take an unnamed snapshot for the duration of the context, and release it for removal on exit.

    It raises the same errors as `create`.
    """
    metadata = session.metadata
    backoff = Backoff(0.1, 5.0)
    cause = ""
    for _ in range(_MAX_ATTEMPTS):
        quota_dir = 0 if source is None else (await quotas.get(metadata, session.filesystem.name, source)).ino
        if quota_dir:
            await admission.check(metadata, session.filesystem.name, quota_dir, for_backup=for_backup)
        # A quota directory lies in one partition, whose number is in the high bits of its inode number.
        partitions = [ino >> INO_BITS for ino in ([quota_dir] if quota_dir else metadata.partition_inos)]
        snapshot = Snapshot(secrets.randbits(63), "", os.fsencode(source or ""), 0, partitions)
        try:
            try:
                await metadata.execute(ROOT_INO, BeginSnapshot(snapshot))
                await _Attempt(metadata, snapshot, quota_dir).run()
            except Aborted as error:
                cause = error.what
            else:
                yield snapshot
                return
        finally:
            # The worker removes an unnamed snapshot once no session uses it. This has no effect on one that the caller
            # has given a name meanwhile.
            await catalog.try_to_release(metadata.execute(ROOT_INO, UnpinSnapshot("", snapshot.id)))
        await asyncio.sleep(backoff.next())
    raise Unavailable(f"cannot take the snapshot: {cause}", where=session.filesystem.name, todo="Retry")


class _Attempt:
    """One attempt to store the pages of a snapshot. It raises Aborted if another attempt may succeed."""

    def __init__(self, metadata: MetadataClient, snapshot: Snapshot, quota_dir: int) -> None:
        self._metadata = metadata
        self._snapshot = snapshot
        self._quota_dir = quota_dir
        # Partitions in the same copyset share one view, because they use the same ID.
        self._views = [View(metadata, number, snapshot.id) for number in snapshot.partitions]
        self._needs_freeze = len(self._views) > 1

    async def run(self) -> None:
        try:
            await self._open_views()
            await gather_or_cancel(map(self._store_trees, self._views))
            self._snapshot.trees.sort(key=lambda tree: tree.name)
        finally:
            await catalog.try_to_release(gather_or_cancel(view.close() for view in self._views))

    async def _open_views(self) -> None:
        snapshot = self._snapshot
        try:
            await self._execute_everywhere(BeginCapture(snapshot.id, self._quota_dir))
            # A recall can take seconds, so no partition is frozen until all of them are free of leases.
            await self._execute_everywhere(QuiesceWriters(snapshot.id))
            if self._needs_freeze:
                await self._execute_everywhere(QuiesceWriters(snapshot.id, freeze=True))
            snapshot.time = int(self._metadata.clock.wall() * 1e9)
            states = await gather_or_cancel(view.open() for view in self._views)
        finally:
            await catalog.try_to_release(self._execute_everywhere(ResumeWriters(snapshot.id)))
        if not all(map(self._is_quiescent, states)):
            raise Aborted("the metaservers answered too slowly to establish a consistent point in time")

    def _is_quiescent(self, state: PartitionState) -> bool:
        """Return whether a view was opened before the ban on leases and the freeze had expired."""
        capture = state.captures.get(self._snapshot.id)
        # A lease in the source can only have been granted after the ban had expired. Its holder may have changes that
        # the view lacks.
        if capture is None or any(capture.covers(lease.quota_dir) for lease in state.leases.values()):
            return False
        return not self._needs_freeze or state.clock < capture.frozen_until

    async def _store_trees(self, view: View) -> None:
        # Pages are numbered consecutively within each partition, across all of its trees.
        page = 0
        for source in await self._list_sources(view):
            limits = QuotaUsage(max_bytes=source.usage.max_bytes, max_files=source.usage.max_files)
            claim = source.labels.get(CLAIM_LABEL, "")
            tree = SnapshotTree(source.name, limits, partition=view.partition, first_page=page, claim=claim)
            reader = TreeReader(view, source.ino or ROOT_INO, tree)
            async for items in reader.pages():
                await self._execute(view, AddSnapshotPage(self._snapshot.id, page, source.ino, items))
                page += 1
            # The root directory names a quota directory in a partition of which there is no view.
            if unknown := reader.partitions.difference(self._snapshot.partitions):
                # This request makes the client reload the list of partitions for the next attempt.
                await self._metadata.query(max(unknown) << INO_BITS, GetUsage())
                raise Aborted("a partition was added while the snapshot was being taken")
            tree.pages = page - tree.first_page
            self._snapshot.trees.append(tree)
        # The pages have their references now, so release the slices kept since step 1. `drop` would delete the pages.
        await cleanup.end_capture(self._metadata, view.partition, self._snapshot.id, drop=False)

    async def _list_sources(self, view: View) -> list[QuotaDirectory]:
        """Return the quota directories to store. One with the number 0 stands for the files outside all of them."""
        prefix = keys.key(keys.QUOTA_DIR, self._quota_dir) if self._quota_dir else keys.QUOTA_DIR
        # Only partition 0 has files outside quota directories.
        found = [] if self._quota_dir or view.partition else [QuotaDirectory(0, b"", QuotaUsage())]
        async for pairs in view.read([(prefix, keys.prefix_end(prefix))]):
            # A quota directory that is in the trash or is being restored is not attached to the root.
            found += [each for _, value in pairs if (each := decode_quota_dir(value)).is_attached]
        if self._quota_dir and not found:
            raise Aborted("the quota directory was deleted")
        return found

    async def _execute_everywhere(self, command: BaseCommand[Reply]) -> None:
        await gather_or_cancel(self._execute(view, command) for view in self._views)

    async def _execute(self, view: View, command: BaseCommand[Reply]) -> None:
        reply = await self._metadata.execute(view.partition << INO_BITS, command, expected=(errno.ESTALE, errno.ENOSPC))
        if reply.errno == errno.ENOSPC:
            raise SnapshotSpaceFull(
                "cannot take a snapshot or clone: a metaserver's disk is nearly full, and the source takes a large "
                "part of it",
                where=f"/{os.fsdecode(self._snapshot.source)}",
                todo="Delete some of its files or snapshots, or free space on the disks of the metaservers",
            )
        # ESTALE means that the capture is gone, because the snapshot was taken for abandoned and dropped.
        if reply.errno:
            raise Aborted("the maintenance session was out of contact for too long")
