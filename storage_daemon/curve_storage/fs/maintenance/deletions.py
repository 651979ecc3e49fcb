"""Work out which items of the trash belong to one deletion, such as an `rm -r`, so that it can be undone.

Every removed name is one *entry*, and an *item* is an entry together with its path. A deleted quota directory is a
single entry that stands for all its contents. Lists of items are sorted from the oldest to the newest.

The trash does not record which removals belong together. A *deletion* is therefore inferred: it is a run of entries
without a long pause between them. The user can instead give its first and last entry by their IDs.
"""

import math
import os
from collections.abc import AsyncIterator
from pathlib import PurePosixPath
from typing import Final

from curve_storage.errors import FailedPrecondition
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.maintenance.trash import DirectoryPaths, TrashItem, select
from curve_storage.fs.protocol.model import TrashEntry, partition_ino_of
from curve_storage.fs.protocol.requests.trash import ListTrash

DEFAULT_MAX_GAP: Final = 60.0
"""Removals that follow each other within this many seconds count as one deletion, such as one `rm -r`."""
_IN_USE_NS: Final = 60 * 10**9
"""Files count as being in use for this long after they were last written."""


def find_deletion(
    items: list[TrashItem],
    path: PurePosixPath,
    first_id: int | None = None,
    last_id: int | None = None,
    max_gap: float = DEFAULT_MAX_GAP,
) -> list[TrashItem]:
    """Return the trash items to restore in order to undo one deletion, such as an `rm -r`, at or below a path.

    They are in the order in which to restore them. Raises NotFound for an unknown ID, and
    FailedPrecondition if `first_id` or `last_id` is needed to tell where the deletion began or ended.
    """
    items = select(items, path, last_id)
    if first_id is None:
        items = last_deletion(items, max_gap)
        _check_start_is_known(items, path)
        return items
    # The user has said where the deletion began, so pauses no longer matter.
    items = items[_index_of(items, path, first_id) :]
    if last_id is None:
        _check_end_is_known(items, path)
    return last_deletion(items, math.inf)


def last_deletion(items: list[TrashItem], max_gap: float) -> list[TrashItem]:
    """Return the items after the last pause of more than `max_gap` seconds, in the order in which to restore them."""
    return _in_restore_order(_newest_by_path(items[_find_start(items, max_gap) :]))


def _newest_by_path(items: list[TrashItem]) -> dict[PurePosixPath, TrashItem]:
    """Return the items that are to be restored, by their paths and with the newest first."""
    chosen: dict[PurePosixPath, TrashItem] = {}
    whole_quota_dirs: set[int] = set()
    left_out: set[int] = set()
    for item in reversed(items):
        # A quota directory comes back as it was when it was deleted, without the files that it had lost before.
        predates_its_quota_dir = item.entry.quota_dir in whole_quota_dirs
        has_newer_version = item.path in chosen
        # A directory is removed after its contents, so it is seen before them here.
        is_parent_left_out = item.entry.parent in left_out
        if predates_its_quota_dir or has_newer_version or is_parent_left_out:
            left_out.add(item.entry.ino)
        else:
            chosen[item.path] = item
        if item.entry.is_quota_dir:
            whole_quota_dirs.add(item.entry.ino)
    return chosen


def _in_restore_order(newest_first: dict[PurePosixPath, TrashItem]) -> list[TrashItem]:
    """Return the items with the quota directories first, and each other directory before the items below its path.

    Otherwise the newest items stay first. A restored item leaves the trash, so taking items from the middle would open
    a pause there, and the retry of an interrupted restore would mistake that for the start of the deletion.
    """
    ordered: dict[PurePosixPath, TrashItem] = {}
    for path in newest_first:
        for each in (*reversed(path.parents), path):
            if each in newest_first:
                ordered[each] = newest_first[each]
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
    directories = DirectoryPaths(metadata, [each.entry for each in items])
    items = select(items, path, last_id)
    start = _find_start(items, max_gap) if first_id is None else _index_of(items, path, first_id)
    first = items[start].entry
    lead_seconds = _max_lead_seconds(items, start, max_gap)
    # A quota directory comes back as it was when it was deleted, whatever its own trash has lost.
    whole_quota_dirs = {each.entry.ino for each in items[start:] if each.entry.is_quota_dir}
    found: list[TrashItem] = []
    async for entry in _iter_purged(metadata):
        predates_deletion = _seconds_between(entry, first) > lead_seconds
        if predates_deletion or entry.quota_dir in whole_quota_dirs:
            continue
        if (parent := await directories.find(entry.parent)).is_relative_to(path):
            found.append(TrashItem(parent / os.fsdecode(entry.name), entry))
    return found


def _max_lead_seconds(items: list[TrashItem], start: int, max_gap: float) -> float:
    """Return how long before `items[start]`, the first remaining item of a deletion, a purged entry still counts.

    That is normally `max_gap`. But if the user has named an item at 12:00:30 as the first, and so has excluded the
    previous one at 12:00:20, the deletion can have begun at most 10 seconds earlier.
    """
    if start == 0:
        return max_gap
    return min(max_gap, _seconds_between(items[start - 1].entry, items[start].entry))


async def _iter_purged(metadata: MetadataClient) -> AsyncIterator[TrashEntry]:
    """Yield the entry that was last purged from each directory."""
    for partition_ino in metadata.partition_inos:
        after = 0
        while page := (await metadata.query(partition_ino, ListTrash(after, purged=True))).entries:
            # The purged entries are stored by directory, so that is the position in their list.
            after = page[-1].parent
            for entry in page:
                yield entry


def _index_of(items: list[TrashItem], path: PurePosixPath, entry_id: int) -> int:
    """Return the position of an entry among the items at or below `path`. Raises NotFound."""
    items_up_to_it = select(items, path, last_id=entry_id)
    return len(items_up_to_it) - 1


def _find_start(items: list[TrashItem], max_gap: float) -> int:
    """Return the index of the item after the last pause of more than `max_gap` seconds, or 0."""
    indexes = reversed(range(1, len(items)))
    return next((at for at in indexes if _seconds_between(items[at - 1].entry, items[at].entry) > max_gap), 0)


def _seconds_between(earlier: TrashEntry, later: TrashEntry) -> float:
    """Return the time from one removal to another, which is negative if they happened in the opposite order."""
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
