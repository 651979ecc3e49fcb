"""The steps that back up and restore the quota directories of file systems, which are named FILESYSTEM/DIRECTORY.

Each step can be repeated after an interruption at any point. An upload continues where it was. A restore starts again,
because its hidden directory belongs to a maintenance session, after whose end the maintenance worker removes it.

A *maintenance session* is this service's access to a file system's metadata and objects. A backup reads a snapshot of
the directory, whose ID is the header's `sn`. `Packer` divides the snapshot into *pieces* of data and *pages* that group
them. A data piece consists of *parts*, which are ranges of the *slices* in which files store their data.

A *task* is the stored record of a backup or restore, and a *run* is its execution, whose `save` updates the record. The
task's `source` is the *header* that describes the backup. A backup runs `take_snapshot`, `upload` and
`delete_temporary_snapshot`. A restore is admitted by `check_target`, and `fill` then builds the directory under a
hidden name. `check_metadata` is a step of a verification. A backup's *index* is the object that lists its contents.
"""

import asyncio
import errno
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from functools import partial

from msgspec.structs import replace

from curve_storage.aio.pacing import cooperatively
from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.errors import (
    Aborted,
    Corruption,
    CurveError,
    Fenced,
    InvalidArgument,
    NoSpace,
    NotFound,
    ResourceExhausted,
    Unavailable,
)
from curve_storage.fs.admin import quotas, snapshot_list
from curve_storage.fs.admin.lifecycle import admin_access
from curve_storage.fs.maintenance.session import MaintenanceSession, open_session
from curve_storage.fs.protocol.model import OBJECT_SIZE, ROOT_INO
from curve_storage.fs.protocol.requests.directories import Lookup
from curve_storage.fs.protocol.snapshots import Snapshot, SnapshotTree
from curve_storage.fs.snapshots import capture, catalog, object_copier, restore
from curve_storage.model.snapshot_space import TASK_LABEL
from curve_storage.proto import filesystems_pb2
from curve_storage.snapshotclone.state.tasks import TargetVolume, Task
from curve_storage.snapshotclone.steps import backup_steps
from curve_storage.snapshotclone.steps.context import IO_TIMEOUT_SECONDS, TermContext
from curve_storage.snapshotclone.steps.directory_reader import DirectoryReader
from curve_storage.snapshotclone.steps.task_run import TaskRun
from curve_storage.snapshotclone.steps.transfers import FilePieces
from curve_storage.snapshotclone.steps.uploader import PieceReader, Uploader
from curve_storage.snapshotclone.store.backup_stream import declared_tree
from curve_storage.snapshotclone.store.directory_packer import Packer
from curve_storage.snapshotclone.store.file_parts import Part
from curve_storage.snapshotclone.store.format import BackupHeader
from curve_storage.snapshotclone.store.page_grouper import Origin
from curve_storage.snapshotclone.store.source_pages import SourcePage, SourcePiece
from curve_storage.telemetry import logs, metrics
from curve_storage.telemetry.claims import CLAIM_LABEL
from curve_storage.untrusted import shell_word

_PARALLEL_OBJECTS = 16

_files = metrics.counter(
    "curve_snapshotclone_files_total", "Files in the quota directories that were backed up or restored", ("kind",)
)
log = logs.get("snapshotclone")


def _split(path: str) -> tuple[str, str]:
    filesystem, slash, directory = path.partition("/")
    if not (filesystem and slash):
        raise InvalidArgument(
            f"{path[:80]!r} does not name a quota directory, which a backup of shared files needs",
            todo="Use the form FILESYSTEM/DIRECTORY, without a leading slash",
        )
    return filesystem, directory


@asynccontextmanager
async def _open_session(context: TermContext, path: str) -> AsyncIterator[MaintenanceSession]:
    try:
        async with open_session(context.cluster, _split(path)[0]) as session:
            yield session
    except Fenced as error:
        raise Aborted(f"the maintenance session has ended and will be replaced: {error.what}", where=path) from error


# ---- Backups


async def describe_source(context: TermContext, path: str, snapshot_name: str) -> tuple[BackupHeader, int]:
    """Describe a quota directory or its state in a snapshot, and also return the file system's creation time.

    The time goes into the backup's ID, to tell the file system from an earlier one of the same name.
    """
    filesystem, directory = _split(path)
    header = BackupHeader(id="", cluster_id=await context.get_cluster_id(), filesystem=filesystem, volume_path=path)
    if not (directory or snapshot_name):
        raise InvalidArgument(
            "cannot back up a whole file system without a snapshot of it",
            where=filesystem,
            todo="Take one with `curve fs snapshot create`, and run: curve backup create "
            f"{shell_word(filesystem)}@SNAPSHOT",
        )
    async with admin_access(context.cluster, filesystem) as (grant, metadata):
        if not snapshot_name:
            # As for a block volume, the labels tell which PVC a manual backup is of.
            header = replace(header, volume_labels=dict((await quotas.get(metadata, filesystem, directory)).labels))
        elif snapshot := await catalog.find(metadata, snapshot_name):
            # The directory may be gone, or belong to another PVC by now.
            claim = _find_tree(snapshot, path).claim
            header = replace(_with_snapshot(header, snapshot), volume_labels={CLAIM_LABEL: claim} if claim else {})
        else:
            raise catalog.not_found_error(filesystem, snapshot_name)
    return replace(header, source_encrypted=grant.filesystem.encrypted), grant.filesystem.created_ms


def _with_snapshot(header: BackupHeader, snapshot: Snapshot) -> BackupHeader:
    usage = _find_tree(snapshot, header.volume_path).usage
    return replace(
        header,
        sn=snapshot.id,
        created_ms=snapshot.time // 1_000_000,
        size=usage.max_bytes,
        max_files=usage.max_files,
        used_bytes=usage.bytes,
        files=usage.files,
    )


def _find_tree(snapshot: Snapshot, path: str) -> SnapshotTree:
    filesystem, directory = _split(path)
    for tree in snapshot.trees:
        if tree.name == os.fsencode(directory):
            return tree
    raise NotFound(
        f"the snapshot {snapshot.name!r} does not contain this directory",
        where=path,
        todo=f"See `curve fs snapshot list {shell_word(filesystem)}`",
    )


async def take_snapshot(run: TaskRun) -> None:
    """Take the task's temporary snapshot, unless the task already has a snapshot."""
    source = run.task.source
    if source.sn:
        return
    async with _open_session(run.context, source.volume_path) as session:
        directory = _split(source.volume_path)[1]
        snapshot = await capture.create(
            session, run.snapshot_name, directory, {TASK_LABEL: run.task.id}, for_backup=True
        )
    await run.save(source=_with_snapshot(source, snapshot))


async def upload(run: TaskRun) -> None:
    await backup_steps.upload(_add_pages, run)
    _files.labels("backup").inc(run.task.source.files)


async def _add_pages(run: TaskRun, uploader: Uploader) -> None:
    """Add the pages of the task's directory in its snapshot."""
    source = run.task.source
    name = run.snapshot_name
    # Pinning the snapshot keeps it readable even if it is deleted.
    async with _open_session(run.context, source.volume_path) as session, catalog.pinned(session, name) as snapshot:
        if snapshot.id != source.sn:
            raise NotFound(
                f"the snapshot {name!r} was replaced during the backup",
                where=source.filesystem,
                todo="Back it up again",
            )
        tree = _find_tree(snapshot, source.volume_path)
        describe = partial(FilePieces, session.filesystem.name, session.filesystem.id)
        await run.save(done_bytes=0, total_bytes=tree.usage.bytes)
        await uploader.add_pages(_list_pages(session, snapshot, tree), PieceReader(FileReader(session).read, describe))


async def _list_pages(
    session: MaintenanceSession, snapshot: Snapshot, tree: SnapshotTree
) -> AsyncIterator[SourcePage[Origin]]:
    packer = Packer()
    async for items in catalog.read_pages(session.metadata, snapshot, tree):
        # One slice can become hundreds of pieces, so let other tasks run after every few items.
        async for item in cooperatively(items, 16):
            for page in packer.add(item):
                yield page
    for page in packer.finish():
        yield page


class FileReader:
    """Reads the content of pieces from a file system's stores, and verifies its checksums."""

    def __init__(self, session: MaintenanceSession) -> None:
        self._session = session
        self._read_range = object_copier.range_reader_of(session)
        self._slots = asyncio.Semaphore(_PARALLEL_OBJECTS)

    async def read(self, pieces: Sequence[SourcePiece[Origin]]) -> list[bytes]:
        """Return the content of each piece. That of a metadata piece is already in memory."""
        parts = [part for piece in pieces if isinstance(piece.origin, list) for part in piece.origin]
        data_by_part = await self._read_parts(parts)
        contents = []
        for piece in pieces:
            if isinstance(piece.origin, bytes):
                contents.append(piece.origin)
            else:
                contents.append(b"".join(data_by_part[id(part)] for part in piece.origin))
        return contents

    async def _read_parts(self, parts: list[Part]) -> dict[int, bytes]:
        """Return the bytes of each part by its `id`, with one request for the parts that start in the same object."""
        parts_by_object: dict[tuple[int, int], list[Part]] = {}
        for part in parts:
            object_in_slice = (part.start - part.item.file_slice.offset) // OBJECT_SIZE
            parts_by_object.setdefault((id(part.item), object_in_slice), []).append(part)
        try:
            results = await gather_or_cancel(map(self._read_group, parts_by_object.values()))
        except Corruption:
            # In the wrong store, every object would seem to be lost. Report that cause instead, if it applies.
            await self._session.stores.check_all()
            raise
        except TimeoutError:
            raise Unavailable(
                f"cannot read the files to back up: their object store did not answer within {IO_TIMEOUT_SECONDS:g} s",
                where=self._session.filesystem.name,
                todo="Check that the snapshotclone service can reach every store of the file system",
            ) from None
        return {key: data for result in results for key, data in result.items()}

    async def _read_group(self, parts: list[Part]) -> dict[int, bytes]:
        start = parts[0].start
        async with self._slots, asyncio.timeout(IO_TIMEOUT_SECONDS):
            data = await self._read_range(parts[0].item, start, parts[-1].end)
        return {id(part): data[part.start - start : part.end - start] for part in parts}


async def delete_temporary_snapshot(run: TaskRun) -> None:
    if run.task.temporary_snapshot:
        with suppress(NotFound):
            async with admin_access(run.context.cluster, run.task.source.filesystem) as (_, metadata):
                await catalog.delete(metadata, run.snapshot_name)


async def delete_orphaned_snapshots(context: TermContext) -> None:
    """Delete the temporary snapshots whose task was lost, in all file systems that are available."""
    for filesystem in (await context.mds.filesystems.List(filesystems_pb2.ListRequest())).filesystems:
        if filesystem.status != filesystems_pb2.FILESYSTEM_STATUS_READY:
            continue
        try:
            async with admin_access(context.cluster, filesystem.name) as (_, metadata):
                for snapshot in await snapshot_list.list_all(metadata):
                    if await context.is_orphaned(snapshot.labels):
                        await catalog.delete(metadata, snapshot.name)
        except (CurveError, OSError) as error:
            log.warning("cannot delete orphaned snapshots; will retry", filesystem=filesystem.name, error=str(error))


async def check_metadata(run: TaskRun) -> None:
    """Check that a backup's metadata can be decoded and agrees with its index."""
    async with await _open_backup(run) as reader:
        await reader.check()


async def _open_backup(run: TaskRun) -> aclosing[DirectoryReader]:
    return aclosing(DirectoryReader(run, await run.open_backup()))


# ---- Restores


def _target_of(target: TargetVolume) -> restore.Target:
    return restore.Target(_split(target.path)[1], target.size or None, target.max_files)


async def find_ino(context: TermContext, path: str) -> int:
    """Return the inode number of whatever has this path, or 0. Raise NotFound if the file system does not exist."""
    filesystem, directory = _split(path)
    lookup = Lookup(ROOT_INO, quotas.encode_name(directory))
    async with admin_access(context.cluster, filesystem) as (_, metadata):
        inode = (await metadata.query(ROOT_INO, lookup, expected=(errno.ENOENT,))).inode
    return inode.ino if inode else 0


async def check_target(context: TermContext, task: Task) -> None:
    """Check that a restore can start.

    Raises:
        InvalidArgument: The target has settings of a volume.
        OutOfRange: The backup exceeds the target's limits.
        ResourceExhausted: The file system's quota or its stores have no room for the backup.
    """
    target = task.target
    if target != TargetVolume(path=target.path, size=target.size, max_files=target.max_files):
        raise InvalidArgument(
            "a quota directory has no pool, owner, labels, rate limits or encryption of its own",
            where=target.path,
            todo="Leave them out",
        )
    tree = declared_tree(await context.repository.read_index(task.source.id))
    async with _open_session(context, target.path) as session:
        try:
            await restore.check_fits(session, _target_of(target), [tree], copy=True)
        except NoSpace as error:
            raise ResourceExhausted(error.what, where=error.where, todo=error.todo) from error


async def fill(run: TaskRun) -> None:
    """Build the target directory from the backup. It gets its name only when it is complete."""
    task = run.task
    target = _target_of(task.target)
    origin = restore.origin_of("backup", task.source.id)
    async with _open_session(run.context, task.target.path) as session:
        # The directory records its origin, by which a repeated step recognizes that it has finished already.
        if not await restore.is_restored(session, target, origin):
            async with await _open_backup(run) as reader:
                # A partial restore writes zeros for lost data. Any other fails, and should do so before it copies.
                if not task.partial:
                    await reader.backup.check_known_damage()
                tree = await reader.check()
                await restore.fill(session, target, tree, reader.pages(), origin=origin, read=reader.read_object)
            _files.labels("restore").inc(task.source.files)
    # For a directory, `volume_id` holds its inode number.
    await run.save(volume_id=await find_ino(run.context, task.target.path))
