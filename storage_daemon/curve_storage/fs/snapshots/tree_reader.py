"""Read a directory tree from a point-in-time view of a partition, as the items of a snapshot."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Iterable
from typing import Final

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

    async def _list_names(self) -> AsyncIterator[list[tuple[int, int, bytes]]]:
        """Yield sorted batches of (inode number, index of the parent, name)."""
        yield [(self._top, 0, b"")]
        while self._directories:
            parents = dict(self._directories.popleft() for _ in range(min(len(self._directories), MAX_PAGE_ITEMS)))
            async for pairs in self._view.read(_ranges(keys.POSITION, parents)):
                names = [
                    (int.from_bytes(entry[:8]), parents[keys.unpack(key, 1)[0]], entry[8:]) for key, entry in pairs
                ]
                self.partitions.update(ino >> INO_BITS for ino, _, _ in names)
                yield sorted(each for each in names if each[0] >> INO_BITS == self._view.partition)

    async def _read_inodes(self, names: list[tuple[int, int, bytes]]) -> AsyncIterator[StoredItem]:
        inodes: dict[int, Inode] = {}
        async for pairs in self._view.read(_ranges(keys.INODE, {ino for ino, _, _ in names})):
            inodes.update((keys.unpack(key, 1)[0], decode_inode(value)) for key, value in pairs)
        pending: deque[tuple[int, TreeItem]] = deque()
        indexes: dict[int, int] = {}
        for ino, parent, name in names:
            if ino not in inodes:
                raise Corruption(f"cannot take the snapshot: inode {ino} is missing", todo="Run `curve fs fsck`")
            if ino in self._linked:
                pending.append((ino, TreeLink(self._linked[ino], parent, name)))
            elif ino == self._top or inodes[ino].quota_dir != ino:
                indexes[ino] = self._tree.inodes
                pending.append((ino, self._add_inode(inodes[ino], parent, name)))
        self._tree.usage.files += len(pending)
        # Slices follow their inode directly, so that a restore usually stores each inode only once.
        async for pairs in self._view.read(_ranges(keys.SLICE, indexes)):
            for key, value in pairs:
                (ino, _, seq), file_slice = keys.unpack(key, 3), decode_slice(value)
                while pending and pending[0][0] <= ino:
                    yield pending.popleft()[1]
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
                yield TreeXattr(indexes[keys.unpack(key, 1)[0]], key[9:], value)

    def _add_inode(self, inode: Inode, parent: int, name: bytes) -> TreeInode:
        index = self._tree.inodes
        self._tree.inodes += 1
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
    runs: list[list[int]] = []
    for ino in sorted(inos):
        if runs and runs[-1][1] == ino:
            runs[-1][1] += 1
        else:
            runs.append([ino, ino + 1])
    return [(keys.key(kind, start), keys.key(kind, end)) for start, end in runs]
