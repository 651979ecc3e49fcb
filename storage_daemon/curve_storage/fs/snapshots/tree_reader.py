"""Read a directory tree from a point-in-time view of a partition, as the items of a snapshot.

An *item* is an inode with its first name, a further hard link, an extended attribute, or a *slice*, the record of one
written range of a file. Items refer to an inode by its *index*, which counts the inodes in the order in which they are
yielded, so that a restore can assign new inode numbers. An inode is yielded before every item that refers to it.

The data of an *inline* slice is in the metadata itself. The snapshot stores only a reference to it.
"""

from collections import deque
from collections.abc import AsyncIterator, Iterable
from typing import Final, NamedTuple

from curve_storage.errors import Corruption
from curve_storage.fs.maintenance.view import View
from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.keys import KeyRange
from curve_storage.fs.metadata.ops.slices import decode_slice
from curve_storage.fs.metadata.partition import decode_inode
from curve_storage.fs.protocol.model import INO_BITS, Inode
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS, encode
from curve_storage.fs.protocol.snapshots import (
    InlineReference,
    SnapshotTree,
    StoredItem,
    TreeInode,
    TreeItem,
    TreeLink,
    TreeSlice,
    TreeXattr,
)
from curve_storage.units import KiB

ITEMS_PER_PAGE: Final = 256
"""The most items in a page. Storing or restoring a page is one command, which blocks all others."""
BYTES_PER_PAGE: Final = 128 * KiB


class _Name(NamedTuple):
    """A directory entry. `parent` is the index of its directory among the inodes of the snapshot."""

    ino: int
    parent: int
    name: bytes


class _PendingItem(NamedTuple):
    """An inode or a hard link that has yet to be yielded, with the inode number by which it is ordered."""

    ino: int
    item: TreeItem


class TreeReader:
    """Reads the metadata of one directory tree for a snapshot, breadth first, and adds its totals to `tree`.

    It skips the quota directories below the top of the tree. It keeps only the directories that are yet to be listed,
    and the files with several names, in memory.

    Attributes:
        partitions: The numbers of all partitions that the directory entries so far refer to.
    """

    def __init__(self, view: View, top: int, tree: SnapshotTree) -> None:
        self.partitions: set[int] = set()
        self._view = view
        self._top = top
        self._tree = tree
        self._directories: deque[tuple[int, int]] = deque()
        """The inode numbers and indexes of the directories that are yet to be listed."""
        self._linked: dict[int, int] = {}
        """The index of each file with several names that has been seen, by its inode number."""

    async def pages(self) -> AsyncIterator[list[StoredItem]]:
        """Yield the directory tree's metadata in pages that each fit into one metaserver command.

        Raises Aborted or Corruption.
        """
        page: list[StoredItem] = []
        size = 0
        async for names in self._list_names():
            async for item in self._read_inodes(names):
                if len(page) >= ITEMS_PER_PAGE or size >= BYTES_PER_PAGE:
                    yield page
                    page = []
                    size = 0
                page.append(item)
                # Reading the page returns the inline data in place of the reference.
                size += len(encode(item)) + (item.length if isinstance(item, InlineReference) else 0)
        yield page

    async def _list_names(self) -> AsyncIterator[list[_Name]]:
        """Yield batches of the names in this partition, each sorted by inode number.

        The caller must pass each batch to `_read_inodes`, which finds the directories that are listed next.
        """
        yield [_Name(self._top, parent=0, name=b"")]
        while self._directories:
            parents = dict(self._directories.popleft() for _ in range(min(len(self._directories), MAX_PAGE_ITEMS)))
            async for pairs in self._view.read(_ranges(keys.POSITION, parents)):
                # The key starts with the directory's inode number. The value is the entry's inode number and name.
                names = [
                    _Name(ino=int.from_bytes(entry[:8]), parent=parents[keys.first_number(key)], name=entry[8:])
                    for key, entry in pairs
                ]
                self.partitions.update(each.ino >> INO_BITS for each in names)
                # An entry of the root for another partition is a quota directory, which is read there as its own tree.
                yield sorted(each for each in names if each.ino >> INO_BITS == self._view.partition)

    async def _read_inodes(self, names: list[_Name]) -> AsyncIterator[StoredItem]:
        """Yield the inodes or hard links of a batch of names with their slices, and then their extended attributes."""
        inodes: dict[int, Inode] = {}
        async for pairs in self._view.read(_ranges(keys.INODE, {each.ino for each in names})):
            inodes.update((keys.first_number(key), decode_inode(value)) for key, value in pairs)
        pending, indexes = self._assign_indexes(names, inodes)
        # Both `pending` and the slices are sorted by inode number, and are merged so that slices follow their inode
        # directly. A restore then usually stores each inode only once.
        async for pairs in self._view.read(_ranges(keys.SLICE, indexes)):
            for key, value in pairs:
                ino, _, seq = keys.unpack(key, 3)
                file_slice = decode_slice(value)
                while pending and pending[0].ino <= ino:
                    yield pending.popleft().item
                if file_slice.objects is not None:
                    self._tree.object_bytes += file_slice.length
                if file_slice.data:
                    yield InlineReference.to(ino, seq, file_slice, indexes[ino])
                else:
                    yield TreeSlice(indexes[ino], ino, file_slice)
        for _, item in pending:
            yield item
        async for pairs in self._view.read(_ranges(keys.XATTR, (ino for ino in indexes if inodes[ino].xattr_bytes))):
            for key, value in pairs:
                ino = keys.first_number(key)
                attribute_name = key.removeprefix(keys.key(keys.XATTR, ino))
                yield TreeXattr(indexes[ino], attribute_name, value)

    def _assign_indexes(
        self, names: list[_Name], inodes: dict[int, Inode]
    ) -> tuple[deque[_PendingItem], dict[int, int]]:
        """Return an item for each name, and the index of each inode that is new to the snapshot, by inode number."""
        pending: deque[_PendingItem] = deque()
        indexes: dict[int, int] = {}
        for ino, parent, name in names:
            if ino not in inodes:
                raise Corruption(f"cannot take the snapshot: inode {ino} is missing", todo="Run `curve fs fsck`")
            is_nested_quota_dir = ino != self._top and inodes[ino].quota_dir == ino
            if ino in self._linked:
                pending.append(_PendingItem(ino, TreeLink(self._linked[ino], parent, name)))
            elif not is_nested_quota_dir:
                indexes[ino] = self._tree.inodes
                pending.append(_PendingItem(ino, self._add_inode(inodes[ino], parent, name)))
        self._tree.usage.files += len(pending)
        return pending, indexes

    def _add_inode(self, inode: Inode, parent: int, name: bytes) -> TreeInode:
        index = self._tree.inodes
        self._tree.inodes += 1
        # This is what the inode takes from a quota: its allocated space and its extended attributes.
        self._tree.usage.bytes += inode.charged_bytes
        if inode.is_directory:
            self._directories.append((inode.ino, index))
        elif inode.links > 1:
            self._linked[inode.ino] = index
        times = (inode.atime, inode.mtime, inode.ctime)
        return TreeInode(
            index, parent, name, inode.mode, inode.uid, inode.gid, *times, inode.size, inode.device, inode.target,
            inode.preallocated,
        )  # fmt: skip


def _ranges(kind: bytes, inos: Iterable[int]) -> list[KeyRange]:
    """Return the ranges of one kind of key for these inodes. Consecutive inodes share a range, which saves seeks."""
    runs: list[range] = []
    for ino in sorted(inos):
        if runs and runs[-1].stop == ino:
            runs[-1] = range(runs[-1].start, ino + 1)
        else:
            runs.append(range(ino, ino + 1))
    return [(keys.key(kind, run.start), keys.key(kind, run.stop)) for run in runs]
