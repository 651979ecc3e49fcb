"""List, restore and purge the trash of a file system. `fs.metadata.ops.trash` has the rules.

Every removed name is one entry. A directory tree is restored by undoing the removals below its path. All functions
raise CurveError if the cluster is unavailable.

The trash does not record which removals belong together. A *deletion*, such as one `rm -r`, is therefore inferred: it
is a run of entries without a long pause between them. The user can instead give its first and last entry by their IDs.
An *item* is an entry together with its path. A deleted quota directory is a single entry that stands for all its
contents. To *purge* an entry is to delete it permanently.
"""

from __future__ import annotations

import errno
import heapq
import math
import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import PurePosixPath
from typing import Final, NamedTuple

from curve_storage.errors import AlreadyExists, FailedPrecondition, NotFound
from curve_storage.fs.admin import paths, referrals
from curve_storage.fs.client.meta.client import ANY_ERRNO, MetadataClient
from curve_storage.fs.metadata.ops.directories import decode_entry
from curve_storage.fs.protocol.model import ROOT_INO, TrashEntry, partition_ino_of
from curve_storage.fs.protocol.requests.attributes import PeekInode
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS
from curve_storage.fs.protocol.requests.directories import GetEntries
from curve_storage.fs.protocol.requests.trash import ListTrash, PurgeTrash, RestoreTrash

DEFAULT_MAX_GAP: Final = 60.0
"""Removals that follow each other within this many seconds count as one deletion, such as one `rm -r`."""
_IN_USE_NS: Final = 60 * 10**9
"""Files count as being in use for this long after they were last written."""
_ROOT: Final = PurePosixPath("/")
_REFUSALS: Final = {
    errno.ENOSPC: ("it does not fit into the quota", "Raise the quota or delete files, then repeat the command"),
    errno.EXDEV: (
        "a file must stay in its quota directory, and a quota directory directly below the root",
        "Choose another path with --to",
    ),
    errno.ESTALE: ("it has just been purged or restored", "See `curve fs trash list`"),
}


class TrashItem(NamedTuple):
    """A trash entry with the path that it would have if it were restored."""

    path: PurePosixPath
    entry: TrashEntry


@dataclass
class RestoreReport:
    """The number of restored names, and the items that stay in the trash because their path exists."""

    restored: int = 0
    skipped: list[TrashItem] = field(default_factory=list)


async def list_items(metadata: MetadataClient) -> list[TrashItem]:
    """Return everything in the trash, oldest first."""
    partitions = [await _list_partition(metadata, each) for each in metadata.partition_inos]
    return list(heapq.merge(*partitions, key=lambda item: item.entry.time))


async def _list_partition(metadata: MetadataClient, partition_ino: int) -> list[TrashItem]:
    entries: list[TrashEntry] = []
    after = 0
    while page := (await metadata.query(partition_ino, ListTrash(after))).entries:
        entries += page
        after = page[-1].id
    directories = _DirectoryPaths(metadata, entries)
    return [TrashItem(await directories.find(each.parent) / os.fsdecode(each.name), each) for each in entries]


class _DirectoryPaths:
    """Finds the paths of existing and removed directories from their inode numbers."""

    def __init__(self, metadata: MetadataClient, entries: list[TrashEntry]) -> None:
        self._metadata = metadata
        self._locations = {each.ino: (each.parent, each.name) for each in entries if each.is_directory}
        self._paths = {ROOT_INO: _ROOT}

    async def find(self, ino: int) -> PurePosixPath:
        """Return a directory's path. An ancestor that is no longer known gets a placeholder name."""
        # Walk up to an ancestor whose path is known, and then down again to build and remember the paths.
        names: dict[int, bytes] = {}
        while ino not in self._paths:
            if ino not in self._locations:
                await self._read_siblings(ino)
            # Concurrent renames can make the locations that were read form a cycle.
            if ino in self._locations and ino not in names:
                parent, names[ino] = self._locations[ino]
                ino = parent
            else:
                self._paths[ino] = _ROOT / f"(removed directory {ino})"
        path = self._paths[ino]
        for below, name in reversed(names.items()):
            path = self._paths[below] = path / os.fsdecode(name)
        return path

    async def _read_siblings(self, ino: int) -> None:
        """Record the parent and the name of a directory by listing its parent, which also records its siblings."""
        inode = (await self._metadata.query(ino, PeekInode(ino))).inode
        name = b""
        more = True
        while inode is not None and more:
            page = await self._metadata.query(ino, GetEntries(inode.parent, name))
            for name, encoded in page.entries:
                self._locations[decode_entry(encoded).ino] = (inode.parent, name)
            more = page.has_more


def select(items: list[TrashItem], path: PurePosixPath, last_id: int | None = None) -> list[TrashItem]:
    """Return the items at or below a path, leaving out those that are newer than the entry `last_id`.

    Raises NotFound if `last_id` is not one of the items there.
    """
    found = [each for each in items if each.path.is_relative_to(path)]
    if last_id is None:
        return found
    ids = [each.entry.id for each in found]
    if last_id not in ids:
        raise NotFound(
            f"the trash has no entry {last_id} at this path", where=str(path), todo="Use an ID from its list"
        )
    return found[: ids.index(last_id) + 1]


def find_deletion(
    items: list[TrashItem],
    path: PurePosixPath,
    first_id: int | None = None,
    last_id: int | None = None,
    max_gap: float = DEFAULT_MAX_GAP,
) -> list[TrashItem]:
    """Return the trash items to restore in order to undo one deletion, such as an `rm -r`, at or below a path.

    They are in the order in which to restore them (see `last_deletion`). Raises NotFound for an unknown ID, and
    FailedPrecondition if `first_id` or `last_id` is needed to tell where the deletion began or ended.
    """
    items = select(items, path, last_id)
    if first_id is None:
        items = last_deletion(items, max_gap)
        _check_start_is_known(items, path)
        return items
    # The user has said where the deletion began, so pauses no longer matter. `select` returns the items up to and
    # including `first_id`, so its length minus 1 is the index of that entry.
    items = items[len(select(items, path, first_id)) - 1 :]
    if last_id is None:
        _check_end_is_known(items, path)
    return last_deletion(items, math.inf)


def last_deletion(items: list[TrashItem], max_gap: float) -> list[TrashItem]:
    """Return the newest items, back to the first pause of more than `max_gap` seconds between two removals.

    Only the newest item of each path is included, and the contents of an older directory are left out with it. The
    result has the newest items first, so that an interrupted restore leaves no pause that would split the rest of the
    deletion. A directory always precedes the items below its path, which can be newer if it was created again.
    Quota directories precede everything else.
    """
    chosen: dict[PurePosixPath, TrashItem] = {}
    whole_quota_dirs: set[int] = set()
    left_out: set[int] = set()
    for item in reversed(items[_find_start(items, max_gap) :]):
        # Going from the newest item to the oldest, leave out three kinds: a file that a quota directory had lost before
        # it was deleted as a whole, an older item with the same path as a chosen one, and the contents of a directory
        # that was left out. A directory is removed after its contents, so it is seen before them here.
        if item.entry.quota_dir in whole_quota_dirs or item.path in chosen or item.entry.parent in left_out:
            left_out.add(item.entry.ino)
        else:
            chosen[item.path] = item
        if item.entry.is_quota_dir:
            whole_quota_dirs.add(item.entry.ino)
    # Keep the newest items first, but put the directories above each item before it.
    ordered: dict[PurePosixPath, TrashItem] = {}
    for path in chosen:
        for each in (*reversed(path.parents), path):
            if each in chosen:
                ordered[each] = chosen[each]
    return sorted(ordered.values(), key=lambda each: not each.entry.is_quota_dir)


async def find_purged(
    metadata: MetadataClient,
    items: list[TrashItem],
    path: PurePosixPath,
    first_id: int | None = None,
    last_id: int | None = None,
    max_gap: float = DEFAULT_MAX_GAP,
) -> list[TrashItem]:
    """Return the permanently deleted entries that may belong to a deletion which the user wants to undo.

    The arguments select the deletion as in `find_deletion`. If the result is empty, all of it is still in the trash.
    Only the newest purged entry of each directory is known, so it may also be from a later removal.
    """
    directories = _DirectoryPaths(metadata, [each.entry for each in items])
    items = select(items, path, last_id)
    first = items[_find_start(items, max_gap)] if first_id is None else select(items, path, first_id)[-1]
    start = items.index(first)
    # A purged entry may belong to the deletion if it is newer than `first`, or at most `gap` seconds older. The item
    # before `first` is known not to belong to it, so the gap does not reach back beyond that item.
    gap = min(max_gap, _seconds_between(items[start - 1].entry, first.entry)) if start else max_gap
    # A quota directory comes back as it was when it was deleted, whatever its own trash has lost.
    whole = {each.entry.ino for each in items[start:] if each.entry.is_quota_dir}
    found: list[TrashItem] = []
    for partition_ino in metadata.partition_inos:
        after = 0
        while page := (await metadata.query(partition_ino, ListTrash(after, purged=True))).entries:
            # The purged entries are stored by directory, so that is the position in their list.
            after = page[-1].parent
            for entry in page:
                # The difference is negative for an entry that is newer than `first`, so all of those are recent.
                is_recent = entry.quota_dir not in whole and _seconds_between(entry, first.entry) <= gap
                if is_recent and (parent := await directories.find(entry.parent)).is_relative_to(path):
                    found.append(TrashItem(parent / os.fsdecode(entry.name), entry))
    return found


def _find_start(items: list[TrashItem], max_gap: float) -> int:
    """Return the index of the item after the last pause of more than `max_gap` seconds, or 0."""
    indexes = reversed(range(1, len(items)))
    return next((at for at in indexes if _seconds_between(items[at - 1].entry, items[at].entry) > max_gap), 0)


def _seconds_between(earlier: TrashEntry, later: TrashEntry) -> float:
    # A partition's clock is more reliable than the clocks of the mounts, but means nothing in another partition.
    if partition_ino_of(earlier.id) == partition_ino_of(later.id):
        return (later.clock - earlier.clock) / 1000
    return (later.time - earlier.time) / 1e9


def _check_start_is_known(items: list[TrashItem], path: PurePosixPath) -> None:
    """Raise FailedPrecondition if the result of `last_deletion` may include files that an application has removed.

    Restoring those is harmful. For example, SQLite rolls back a committed transaction if its journal reappears.
    """
    # A file that the user has named by its own path is certainly wanted.
    files = [each.entry for each in items if not each.entry.is_directory and each.path != path]
    # The files were in use if the first removal came less than _IN_USE_NS after the last write to any of them.
    if files and min(each.time for each in files) < max(each.mtime for each in files) + _IN_USE_NS:
        raise FailedPrecondition(
            "cannot tell where the deletion began: the files were in use, so some of them may be journals or lock "
            "files that an application has removed, and restoring those can undo its last changes",
            where=str(path),
            todo="List the trash, find the first entry of the unwanted deletion, and pass its ID with --first-id",
        )


def _check_end_is_known(items: list[TrashItem], path: PurePosixPath) -> None:
    """Raise FailedPrecondition if one of the files was written after the first item had been removed.

    An application was then still running, and its own later removals cannot be told from those of the deletion.
    """
    if any(each.entry.mtime > items[0].entry.time for each in items if not each.entry.is_directory):
        raise FailedPrecondition(
            "cannot tell where the deletion ended: an application has written and removed files since it began, and "
            "restoring those can undo its last changes",
            where=str(path),
            todo="List the trash, find the last entry of the unwanted deletion, and also pass its ID with --id",
        )


async def _check_paths_are_free(
    metadata: MetadataClient, items: list[TrashItem], source: PurePosixPath, target: PurePosixPath
) -> None:
    """Raise AlreadyExists if restoring the items would mix them with files that have replaced some of them.

    For example, a restarted application may have created a new database, which would consume the log of the old one.
    """
    missing: set[PurePosixPath] = set()
    for item in items:
        path = target / item.path.relative_to(source)
        existing = None
        if path.parent not in missing:
            with suppress(NotFound):
                existing = await paths.resolve(metadata, str(path))
        if existing is None:
            missing.add(path)
        # Only an ordinary directory can be merged with an existing one. Its contents are checked by their own items.
        elif item.entry.is_quota_dir or not (item.entry.is_directory and existing.is_directory):
            raise AlreadyExists(
                f"nothing was restored, because {str(path)!r} exists again",
                todo="Restore to another path with --to. If old and new files may be mixed, pass --skip-existing",
            )


async def restore(
    metadata: MetadataClient,
    items: list[TrashItem],
    source: PurePosixPath,
    target: PurePosixPath,
    on_progress: Callable[[int, int], None] = lambda _done, _total: None,
    *,
    skip_existing: bool = False,
) -> RestoreReport:
    """Restore items from the trash, putting what was at `source` at `target`. Nothing is overwritten.

    `items` is a result of `last_deletion`. `metadata` must belong to a maintenance session.

    Raises:
        AlreadyExists: The path of an item is taken, and `skip_existing` is not set. Nothing has been restored.
        FailedPrecondition: An item cannot be restored. Those before it stay restored, and the others stay in the trash.
    """
    if not skip_existing:
        await _check_paths_are_free(metadata, items, source, target)
    report = RestoreReport()
    now = int(metadata.clock.wall() * 1e9)
    # A restored directory gets back its mtime from before the deletion, which restoring its contents must not change
    # again (`keep_parent_mtime`). Each entry has its parent's mtime from just before its removal, so the oldest entry
    # of each directory has the right one. The dictionary keeps the last value for each key, so the oldest must be last.
    newest_first = sorted((each.entry for each in items), key=lambda entry: -entry.id)
    original_mtimes = {entry.parent: entry.parent_mtime for entry in newest_first}
    directories: dict[PurePosixPath, int] = {}
    restored_directories: set[int] = set()
    for done, item in enumerate(items, 1):
        entry = item.entry
        path = target / item.path.relative_to(source)
        if path.parent not in directories:
            directories[path.parent] = await _resolve_parent(metadata, path)
        parent = directories[path.parent]
        command = RestoreTrash(
            entry.id,
            parent,
            os.fsencode(path.name),
            now,
            mtime=original_mtimes.get(entry.ino),
            keep_parent_mtime=parent in restored_directories,
        )
        refusal = await _restore_entry(metadata, entry, command)
        if refusal == errno.EEXIST:
            # The contents of a directory are restored into the one that has taken its place.
            if entry.is_quota_dir or not entry.is_directory:
                report.skipped.append(item)
        elif refusal:
            cause, remedy = _REFUSALS.get(refusal, (os.strerror(refusal), "Choose another path with --to"))
            raise FailedPrecondition(f"cannot restore {str(path)!r}: {cause}", todo=remedy)
        else:
            report.restored += 1
            if entry.is_directory:
                directories[path] = entry.ino
                restored_directories.add(entry.ino)
        on_progress(done, len(items))
    return report


async def _restore_entry(metadata: MetadataClient, entry: TrashEntry, command: RestoreTrash) -> int:
    """Send the command that restores an entry, and return its errno."""
    # Names in the root must be unique across all partitions, so a quota directory's name is first assigned to its
    # partition. EREMOTE means that another client has undone the assignment since, and both steps are repeated.
    needs_name = entry.is_quota_dir and command.parent == ROOT_INO
    refusal = errno.EREMOTE
    try:
        while refusal == errno.EREMOTE:
            if needs_name and not await referrals.assign_name(metadata, command.name, entry.ino):
                return errno.EEXIST
            refusal = (await metadata.execute(entry.ino, command, expected=ANY_ERRNO)).errno
    except OSError as invalid_name:
        return invalid_name.errno or errno.EINVAL
    return refusal


async def _resolve_parent(metadata: MetadataClient, path: PurePosixPath) -> int:
    try:
        return (await paths.resolve(metadata, str(path.parent))).ino
    except NotFound:
        raise FailedPrecondition(
            f"cannot restore {str(path)!r}: its parent directory does not exist",
            todo="Restore or create that directory, or choose another path with --to",
        ) from None


async def purge(metadata: MetadataClient, items: list[TrashItem]) -> None:
    """Permanently delete these items from the trash."""
    for partition_ino in metadata.partition_inos:
        ids = [each.entry.id for each in items if partition_ino_of(each.entry.id) == partition_ino]
        for first in range(0, len(ids), MAX_PAGE_ITEMS):
            await metadata.execute(partition_ino, PurgeTrash(ids[first : first + MAX_PAGE_ITEMS]))
