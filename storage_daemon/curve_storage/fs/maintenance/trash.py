"""List and purge the trash of a file system. `deletions` and `undelete` restore from it.

Every removed name is one *entry*, and an *item* is an entry together with its path. A deleted quota directory is a
single entry that stands for all its contents. To *purge* an entry is to delete it permanently.

Each partition has its own trash. A request is routed to a partition by any inode number in it (`partition_ino`), and
the ID of an entry encodes its partition as an inode number does.

All functions raise CurveError if the cluster is unavailable.
"""

import heapq
import os
from pathlib import PurePosixPath
from typing import Final, NamedTuple

from curve_storage.errors import NotFound
from curve_storage.fs.admin import quotas
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.metadata.ops.directories import decode_entry
from curve_storage.fs.protocol.model import ROOT_INO, QuotaDirectory, TrashEntry, partition_ino_of
from curve_storage.fs.protocol.requests.attributes import PeekInode
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS
from curve_storage.fs.protocol.requests.directories import GetEntries
from curve_storage.fs.protocol.requests.trash import ListTrash, PurgeTrash

_ROOT: Final = PurePosixPath("/")


class TrashItem(NamedTuple):
    """A trash entry with the path that it would have if it were restored."""

    path: PurePosixPath
    entry: TrashEntry


async def list_items(metadata: MetadataClient) -> list[TrashItem]:
    """Return everything in the trash, oldest first."""
    partitions = [await _list_partition(metadata, each) for each in metadata.partition_inos]
    return list(heapq.merge(*partitions, key=lambda item: item.entry.time))


async def list_quota_directories(metadata: MetadataClient) -> list[tuple[TrashItem, QuotaDirectory]]:
    """Return the deleted quota directories with their records, oldest first."""
    found = []
    for partition_ino in metadata.partition_inos:
        records = {each.ino: each for each in await quotas.list_records(metadata, partition_ino) if each.in_trash}
        for entry in await _list_entries(metadata, partition_ino) if records else ():
            if entry.is_quota_dir and entry.ino in records:
                found.append((TrashItem(_ROOT / os.fsdecode(entry.name), entry), records[entry.ino]))
    return sorted(found, key=lambda each: each[0].entry.time)


async def _list_entries(metadata: MetadataClient, partition_ino: int) -> list[TrashEntry]:
    entries: list[TrashEntry] = []
    after = 0
    while page := (await metadata.query(partition_ino, ListTrash(after))).entries:
        entries += page
        after = page[-1].id
    return entries


async def _list_partition(metadata: MetadataClient, partition_ino: int) -> list[TrashItem]:
    entries = await _list_entries(metadata, partition_ino)
    directories = DirectoryPaths(metadata, entries)
    return [TrashItem(await directories.find(each.parent) / os.fsdecode(each.name), each) for each in entries]


class DirectoryPaths:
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


async def purge(metadata: MetadataClient, items: list[TrashItem]) -> None:
    """Permanently delete these items from the trash."""
    for partition_ino in metadata.partition_inos:
        ids = [each.entry.id for each in items if partition_ino_of(each.entry.id) == partition_ino]
        for first in range(0, len(ids), MAX_PAGE_ITEMS):
            await metadata.execute(partition_ino, PurgeTrash(ids[first : first + MAX_PAGE_ITEMS]))
