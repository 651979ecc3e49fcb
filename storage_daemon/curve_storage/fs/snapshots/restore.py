"""Restore snapshots and clone quota directories. The result is a new quota directory that appears only when complete.

Within one file system the objects are shared, and into another one they are copied. Before they start, all functions
raise OutOfRange if the content exceeds the target's limits, NoSpace if the file system or its store has no room for it,
and AlreadyExists if the name is taken. A directory that an earlier call with the same source has created is accepted.

Each new directory records its *origin*, a string that names its source. That is how a repeated call recognizes its own
earlier result. A snapshot has one *tree* for each quota directory, and in a snapshot of a whole file system the first
tree has the files outside all of them. A tree's metadata is read as *pages* of items.

The metaserver builds a directory without a name: `BeginRestore` reserves its inode numbers, `AddRestoredItems` adds one
page, and `FinishRestore` links it into the root. If this process dies in between, the directory is removed after its
maintenance session has ended. A snapshot is *pinned* while it is read, which keeps its data even if it is deleted.
"""

import errno
import os
from collections.abc import AsyncIterator
from typing import Final, Literal, NamedTuple

from curve_storage.errors import (
    Aborted,
    AlreadyExists,
    Corruption,
    CurveError,
    InvalidArgument,
    NoSpace,
    NotFound,
    OutOfRange,
)
from curve_storage.fs.admin import partitions, quotas, referrals
from curve_storage.fs.client.meta.client import ANY_ERRNO, MetadataClient
from curve_storage.fs.maintenance.session import MaintenanceSession
from curve_storage.fs.metadata.ops.write_budgets import small_file_limit
from curve_storage.fs.protocol.model import INO_BITS, ROOT_INO
from curve_storage.fs.protocol.requests.base import Reply
from curve_storage.fs.protocol.requests.directories import Lookup
from curve_storage.fs.protocol.requests.quotas import GetQuotaDirectory, GetUsage
from curve_storage.fs.protocol.requests.restores import AbortRestore, AddRestoredItems, BeginRestore, FinishRestore
from curve_storage.fs.protocol.snapshots import Snapshot, SnapshotTree, TreeItem
from curve_storage.fs.snapshots import capture, catalog, object_copier
from curve_storage.fs.snapshots.object_copier import ObjectCopier, ObjectReader
from curve_storage.untrusted import shell_word

SourceKind = Literal["backup", "snapshot", "clone"]
_REFUSALS: Final[dict[int, tuple[type[CurveError], str, str]]] = {
    errno.ENOSPC: (
        NoSpace,
        "the file system has reached its quota, or a metaserver's disk is nearly full",
        "Raise the quota, delete files or free space on the metaservers, then retry",
    ),
    errno.ESTALE: (Aborted, "the maintenance session was out of contact for too long", "Retry"),
    errno.EEXIST: (Aborted, "another client has used the name in the meantime", "Retry"),
}
_INVALID_ITEMS: Final = (Corruption, "the source is not a valid directory tree", "Restore another snapshot or backup")


class Target(NamedTuple):
    """The name and the limits of a new quota directory. A limit of None is taken from the source."""

    name: str
    max_bytes: int | None = None
    max_files: int | None = None


class _Job(NamedTuple):
    """One quota directory to create from a tree of a snapshot."""

    target: Target
    tree: SnapshotTree
    origin: str

    @property
    def max_bytes(self) -> int:
        return self.tree.usage.max_bytes if self.target.max_bytes is None else self.target.max_bytes

    @property
    def max_files(self) -> int:
        return self.tree.usage.max_files if self.target.max_files is None else self.target.max_files


def origin_of(kind: SourceKind, name: str, filesystem: str = "") -> str:
    """Return the string that records which backup, snapshot or quota directory a new quota directory was made from.

    It is stored as `QuotaDirectory.origin`. `name` is a backup's ID, or a name within `filesystem`.
    """
    return f"{kind}:{filesystem}/{name}" if filesystem else f"{kind}:{name}"


async def restore(
    session: MaintenanceSession,
    name: str,
    target: Target,
    *,
    tree: str | None = None,
    into: MaintenanceSession | None = None,
) -> list[str]:
    """Restore a snapshot, and return the names of the directories that this call has created. Raises NotFound.

    From a snapshot of a whole file system, `tree` selects one quota directory. Otherwise each of them is restored as
    TARGET-NAME, and all other files as TARGET. `into` is the session of another file system to restore into.
    """
    origin = origin_of("snapshot", name if tree is None else f"{name}/{tree}", session.filesystem.name)
    if await is_restored(into or session, target, origin):
        return []
    async with catalog.pinned(session, name) as snapshot:
        if tree is not None:
            snapshot.trees = [each for each in snapshot.trees if each.name == os.fsencode(tree)]
        if not snapshot.trees:
            raise NotFound(
                f"the snapshot {name!r} does not contain the quota directory {tree!r}",
                where=session.filesystem.name,
                todo=f"See `curve fs snapshot list {shell_word(session.filesystem.name)} -o json`",
            )
        return await _restore_trees(session, snapshot, into or session, target, origin)


async def clone(
    session: MaintenanceSession, source: str | None, target: Target, *, into: MaintenanceSession | None = None
) -> list[str]:
    """Clone a quota directory, or with None the whole file system, by restoring a temporary snapshot of it.

    Returns the names of the directories that this call has created, as `restore` does.
    """
    origin = origin_of("clone", source or "", session.filesystem.name)
    if await is_restored(into or session, target, origin):
        return []
    async with capture.temporary(session, source) as snapshot:
        return await _restore_trees(session, snapshot, into or session, target, origin)


async def fill(
    session: MaintenanceSession,
    target: Target,
    tree: SnapshotTree,
    pages: AsyncIterator[list[TreeItem]],
    *,
    origin: str,
    read: ObjectReader,
) -> None:
    """Create a quota directory from a stream of file metadata, such as a backup's, and copy the files' data into it.

    Raises Corruption if the metadata or the data is invalid.
    """
    if not await is_restored(session, target, origin):
        await check_fits(session, target, [tree], copy=True)
        await _build(session, _Job(target, tree, origin), pages, read)


async def is_restored(session: MaintenanceSession, target: Target, origin: str) -> bool:
    """Return whether the target was restored from `origin`. Raises AlreadyExists if something else has its name."""
    name = quotas.encode_name(target.name)
    if (await session.metadata.query(ROOT_INO, Lookup(ROOT_INO, name), expected=(errno.ENOENT,))).errno:
        return False
    found = (await session.metadata.query(ROOT_INO, GetQuotaDirectory(name), expected=(errno.ENOENT,))).quota_dir
    if found is None or found.origin != _printable(origin):
        raise exists_error(session.filesystem.name, target.name)
    return True


def exists_error(filesystem: str, name: str) -> AlreadyExists:
    """Return the error for a target whose name is taken."""
    return AlreadyExists(
        f"cannot create {name!r}: it already exists", where=filesystem, todo="Choose another name, or delete it first"
    )


async def check_fits(session: MaintenanceSession, target: Target, trees: list[SnapshotTree], *, copy: bool) -> None:
    """Raise OutOfRange or NoSpace if the directory trees exceed the target's limits or the file system's quota.

    With `copy`, their objects must also fit into the object store.
    """
    quotas.check_limits(target.max_bytes or 0, target.max_files or 0)
    name = session.filesystem.name
    failure = f"cannot create {target.name!r}"
    whole = (await session.metadata.query(ROOT_INO, GetUsage())).usage
    assert whole is not None
    for unit, needed, limit, used, quota in (
        ("bytes", sum(each.usage.bytes for each in trees), target.max_bytes, whole.bytes, whole.max_bytes),
        ("files", sum(each.usage.files for each in trees), target.max_files, whole.files, whole.max_files),
    ):
        if limit and needed > limit:
            raise OutOfRange(
                f"{failure}: the source has {needed} {unit}, but the limit is {limit}",
                where=name,
                todo="Request a higher limit",
            )
        if quota and needed > (left := max(0, quota - used)):
            raise NoSpace(
                f"{failure}: the source has {needed} {unit}, but the file system's quota has room for {left}",
                where=name,
                todo=f"Raise it with `curve fs quota {shell_word(name)}`, or delete files",
            )
    if copy and (space := await session.stores.space()) is not None:
        needed = sum(each.object_bytes for each in trees)
        left = space.room
        if needed > left:
            raise NoSpace(
                f"{failure}: {needed} bytes must be copied, but the object store has room for {left}",
                where=name,
                todo="Enlarge the store, or delete files and snapshots",
            )


async def _restore_trees(
    source: MaintenanceSession, snapshot: Snapshot, into: MaintenanceSession, target: Target, origin: str
) -> list[str]:
    """Create a quota directory for each tree of a snapshot that is not restored yet, and return their names."""
    main, *others = snapshot.trees
    has_limits = target.max_bytes is not None or target.max_files is not None
    if others and has_limits:
        raise InvalidArgument(
            "cannot set limits when several quota directories are restored", todo="Change their quotas afterwards"
        )
    jobs: list[_Job] = []
    for tree in others:
        # A repeated clone takes a new snapshot. Its ID is part of the origin, so that the call fails instead of
        # combining directories from two points in time.
        other = Target(f"{target.name}-{os.fsdecode(tree.name)}")
        other_origin = f"{origin}@{snapshot.id:x}"
        if not await is_restored(into, other, other_origin):
            jobs.append(_Job(other, tree, other_origin))
    # The target itself comes last, because its existence shows that everything has been restored.
    jobs.append(_Job(target, main, origin))
    # Without a reader, the objects are shared instead of copied.
    read = None if into.filesystem.id == source.filesystem.id else object_copier.reader_of(source)
    await check_fits(into, target, [job.tree for job in jobs], copy=read is not None)
    for job in jobs:
        pages = catalog.read_pages(source.metadata, snapshot, job.tree)
        await _build(into, job, pages, read)
    return sorted(job.target.name for job in jobs)


async def _build(
    session: MaintenanceSession, job: _Job, pages: AsyncIterator[list[TreeItem]], read: ObjectReader | None
) -> None:
    """Create one quota directory: begin it without a name, add all pages, and then give it its name.

    With `read`, the data of its files is copied. Without, they share (*borrow*) the objects of the snapshot.
    """
    metadata = session.metadata
    partition_ino = await _choose_partition(session, job.tree, copy=read is not None)
    begun = await metadata.execute(partition_ino, BeginRestore(job.tree.inodes), expected=ANY_ERRNO)
    _raise_if_refused(session, job, begun)
    (directory_ino,) = begun.inos
    try:
        await _add_pages(session, job, directory_ino, pages, read)
        # In a *rescue*, an object store continues from one replica, and may lose objects that were just copied. Each
        # rescue changes the file system's `history`. Nothing else would reveal the loss: this session continues, and
        # an administrator may accept the rescue before this directory has a name and can be checked.
        if read is not None and await session.fetch_history() != session.filesystem.history:
            raise Aborted(
                f"cannot create {job.target.name!r}: a rescue may have lost data that was already copied",
                where=session.filesystem.name,
                todo="Retry",
            )
        await _finish(session, job, directory_ino)
    finally:
        # This does nothing if the directory has got its name, even if the reply to that command was lost.
        await catalog.try_to_release(metadata.execute(directory_ino, AbortRestore(directory_ino)))


async def _choose_partition(session: MaintenanceSession, tree: SnapshotTree, *, copy: bool) -> int:
    """Return an inode number that addresses the new directory's partition. Its high bits are the partition's number."""
    # Each partition counts the references to its own objects, so only the snapshot's partition can share them.
    if not copy:
        return tree.partition << INO_BITS
    partition_ino = await partitions.choose(session.metadata)
    # Fail early if this process does not see the stores to which the objects will be copied.
    await session.stores.check_all(session.stores.table.writable)
    return partition_ino


async def _add_pages(
    session: MaintenanceSession,
    job: _Job,
    directory_ino: int,
    pages: AsyncIterator[list[TreeItem]],
    read: ObjectReader | None,
) -> None:
    # The quota determines how many bytes of small files may be kept in the metadata instead of in objects.
    copier = None if read is None else ObjectCopier(session, directory_ino, read, small_file_limit(job.max_bytes))
    async for page in pages:
        items = page if copier is None else await copier.copy(page)
        command = AddRestoredItems(directory_ino, items, borrow=copier is None)
        _raise_if_refused(session, job, await session.metadata.execute(directory_ino, command, expected=ANY_ERRNO))


async def _finish(session: MaintenanceSession, job: _Job, directory_ino: int) -> None:
    command = FinishRestore(
        directory_ino,
        name=quotas.encode_name(job.target.name),
        time=int(session.metadata.clock.wall() * 1e9),
        max_bytes=job.max_bytes,
        max_files=job.max_files,
        origin=_printable(job.origin),
    )
    reply = await _attach(session.metadata, command)
    # A concurrent call may have restored the same source under this name, which counts as success.
    if reply.errno == errno.EEXIST and await is_restored(session, job.target, job.origin):
        return
    _raise_if_refused(session, job, reply)


def _raise_if_refused(session: MaintenanceSession, job: _Job, reply: Reply) -> None:
    if reply.errno:
        error, cause, remedy = _REFUSALS.get(reply.errno, _INVALID_ITEMS)
        raise error(f"cannot create {job.target.name!r}: {cause}", where=session.filesystem.name, todo=remedy)


async def _attach(metadata: MetadataClient, command: FinishRestore) -> Reply:
    """Give a complete directory its name. The reply has EEXIST if any partition uses that name."""
    # Names in the root must be unique across all partitions, so the name is first assigned to this directory's
    # partition. EREMOTE means that another client has undone the assignment since, and both steps are repeated.
    while await referrals.assign_name(metadata, command.name, command.ino):
        if (reply := await metadata.execute(command.ino, command, expected=ANY_ERRNO)).errno != errno.EREMOTE:
            return reply
    return Reply(errno.EEXIST)


def _printable(origin: str) -> str:
    """Escape the bytes of file names that are not valid UTF-8, because they cannot be encoded in a request."""
    return os.fsencode(origin).decode(errors="backslashreplace")
