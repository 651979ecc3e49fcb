"""Map a directory tree to the chunks of a backup and back, without I/O. See docs/development/formats.md.

Metadata chunks list the items of the tree. Data chunks hold the bytes of all its extents, in the same order. Nothing in
them refers to an inode number or an object, so a backup cannot name anything outside the directory that it restores.

A resumed upload trusts the chunks that it has stored by their position. A release that divides a tree differently must
therefore restart unfinished uploads.
"""

from __future__ import annotations

import hashlib
import struct
from array import array
from collections.abc import Iterator
from typing import Annotated, Final, NamedTuple

import msgspec

from curve_storage.errors import Corruption
from curve_storage.fs.metadata.ops.attributes import xattr_size
from curve_storage.fs.protocol.checksums import encode_checksums
from curve_storage.fs.protocol.model import (
    CHUNK_SIZE,
    INLINE_LIMIT,
    MAX_NAME_LENGTH,
    MAX_SYMLINK_LENGTH,
    MAX_XATTR_BYTES,
    MAX_XATTR_SIZE,
    OBJECT_SIZE,
    Number,
    QuotaUsage,
    Ranges,
    Slice,
    SliceObjects,
    is_valid_preallocation,
    overlap,
)
from curve_storage.fs.protocol.snapshots import TreeInode, TreeItem, TreeLink, TreeSlice, TreeXattr
from curve_storage.fs.snapshots.tree_reader import BYTES_PER_PAGE, ITEMS_PER_PAGE
from curve_storage.snapshotclone.format import Content
from curve_storage.units import KiB, MiB

AVERAGE_CHUNK_BYTES: Final = MiB
"""The average size in bytes of a backup chunk into which small extents are packed. Larger extents are not packed."""
_MIN_EXTENT_WEIGHT: Final = KiB
"""Smaller extents count as this many bytes, which limits their number in a chunk."""
_METADATA_CHUNK_BYTES: Final = 512 * KiB
_MAX_METADATA_CHUNK_BYTES: Final = MiB
_DATA_BYTES_PER_PAGE: Final = 4 * OBJECT_SIZE
_VERSION: Final = struct.Struct("<QQ")


class Extent(msgspec.Struct, array_like=True, tag=5):
    """A range of a file whose content is the next `length` bytes of the data chunks. It hides earlier ranges."""

    index: Number
    offset: Number
    length: Annotated[int, msgspec.Meta(gt=0, le=OBJECT_SIZE)]


class Hole(msgspec.Struct, array_like=True, tag=6):
    """A range of a file that hides earlier extents and reads as zeros."""

    index: Number
    offset: Number
    length: Annotated[int, msgspec.Meta(gt=0, le=CHUNK_SIZE)]


BackupItem = TreeInode | TreeLink | TreeXattr | Extent | Hole
Piece = bytes | tuple[TreeSlice, int]
"""A part of a chunk: its bytes, or the slice and block number of the object that has them."""
_decode: Final = msgspec.msgpack.Decoder(list[BackupItem]).decode
_encode: Final = msgspec.msgpack.encode


class PackedChunk(NamedTuple):
    """A chunk whose objects have not been read yet. See `StoredChunk` for `version`."""

    content: Content
    version: tuple[int, int]
    size: int
    pieces: list[Piece]


class Packer:
    """Divides a tree into chunks.

    Objects never change, so a data chunk is identified by the names of its objects without reading them. The same
    names decide where a chunk ends. Adding or removing a file therefore changes only the chunks next to it.
    """

    def __init__(self) -> None:
        self._items: list[BackupItem] = []
        self._item_bytes = 0
        self._pieces: list[Piece] = []
        self._identities: list[bytes] = []
        self._data_bytes = 0

    def add(self, item: TreeItem) -> Iterator[PackedChunk]:
        """Add the next item of the tree, and yield the chunks that it completes."""
        if not isinstance(item, TreeSlice):
            yield from self._add_item(item)
            return
        source, objects = item.file_slice, item.file_slice.objects
        if objects is not None:
            for block, start in enumerate(range(source.offset, source.end, OBJECT_SIZE)):
                extent = Extent(item.index, start, min(OBJECT_SIZE, source.end - start))
                identity = _encode([objects.name(item.ino, block), extent.length, objects.checksums])
                yield from self._add_extent(extent, (item, block), identity)
        elif source.data:
            extent = Extent(item.index, source.offset, source.length)
            yield from self._add_extent(extent, source.data, _encode([item.ino, source.offset, source.data]))
        else:
            yield from self._add_item(Hole(item.index, source.offset, source.length))

    def finish(self) -> Iterator[PackedChunk]:
        """Yield the last chunks."""
        yield from self._end_data_chunk()
        yield from self._end_metadata_chunk()

    def _add_item(self, item: BackupItem) -> Iterator[PackedChunk]:
        self._items.append(item)
        self._item_bytes += len(_encode(item))
        if self._item_bytes >= _METADATA_CHUNK_BYTES:
            yield from self._end_metadata_chunk()

    def _add_extent(self, extent: Extent, piece: Piece, identity: bytes) -> Iterator[PackedChunk]:
        yield from self._add_item(extent)
        if extent.length >= AVERAGE_CHUNK_BYTES or self._data_bytes + extent.length > OBJECT_SIZE:
            yield from self._end_data_chunk()
        digest = hashlib.sha256(identity).digest()
        self._pieces.append(piece)
        self._identities.append(digest)
        self._data_bytes += extent.length
        if int.from_bytes(digest) % AVERAGE_CHUNK_BYTES < max(extent.length, _MIN_EXTENT_WEIGHT):
            yield from self._end_data_chunk()

    def _end_data_chunk(self) -> Iterator[PackedChunk]:
        if self._pieces:
            version = _version_of(b"".join(self._identities))
            yield PackedChunk(Content.FILE_DATA, version, self._data_bytes, self._pieces)
            self._pieces, self._identities, self._data_bytes = [], [], 0

    def _end_metadata_chunk(self) -> Iterator[PackedChunk]:
        if self._items:
            data = _encode(self._items)
            yield PackedChunk(Content.FILE_METADATA, _version_of(data), len(data), [data])
            self._items, self._item_bytes = [], 0


def _version_of(identity: bytes) -> tuple[int, int]:
    low, high = _VERSION.unpack_from(hashlib.sha256(identity).digest())
    return low, high


def decode_items(data: bytes) -> list[BackupItem]:
    """Decode a metadata chunk. Raise Corruption if it is invalid."""
    if len(data) > _MAX_METADATA_CHUNK_BYTES:
        raise Corruption("a metadata chunk is too large")
    try:
        return _decode(data)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise Corruption(f"a metadata chunk cannot be decoded ({error})") from error


class TreeTotals:
    """Adds up what a backup's items really need, so that its description does not have to be trusted.

    It also checks their sizes and indexes. The metaserver checks names and file types when it applies them.

    Attributes:
        usage: The quota that the restored directory will use.
        data_bytes: The length of all extents.
    """

    def __init__(self) -> None:
        self.usage = QuotaUsage()
        self.data_bytes = 0
        self._uncharged = array("Q")
        """For each inode, the part of its size that does not count towards the quota yet."""
        self._xattr_bytes = array("I")
        self._preallocated: Ranges = ()
        """The preallocated ranges of the last inode, which precedes its extents directly."""

    @property
    def inodes(self) -> int:
        return len(self._uncharged)

    def add(self, item: BackupItem) -> None:
        """Count the next item. Raise Corruption if it is invalid."""
        if not self._is_valid(item):
            raise Corruption(f"an item of the type {type(item).__name__} for file {item.index} is invalid")
        if isinstance(item, TreeInode):
            self._preallocated, size = item.preallocated, overlap(item.preallocated)
            self._uncharged.append(max([item.size, *(end for _, end in item.preallocated)]) - size)
            self.usage.bytes += size
            self._xattr_bytes.append(0)
        if isinstance(item, TreeInode | TreeLink):
            self.usage.files += 1
        elif isinstance(item, TreeXattr):
            self._xattr_bytes[item.index] += (size := xattr_size(item.name, item.value))
            self.usage.bytes += size
        elif isinstance(item, Extent):
            ranges = self._preallocated if item.index == self.inodes - 1 else ()
            outside = item.length - overlap(ranges, item.offset, item.offset + item.length)
            self._uncharged[item.index] -= (size := min(outside, self._uncharged[item.index]))
            self.usage.bytes += size
            self.data_bytes += item.length

    def _is_valid(self, item: BackupItem) -> bool:
        if isinstance(item, TreeInode | TreeLink | TreeXattr) and len(item.name) > MAX_NAME_LENGTH:
            return False
        if isinstance(item, TreeInode | TreeLink) and item.parent >= max(1, self.inodes):
            return False
        if isinstance(item, TreeInode):
            is_next = item.index == self.inodes
            return is_next and len(item.target) <= MAX_SYMLINK_LENGTH and is_valid_preallocation(item.preallocated)
        if item.index >= self.inodes:
            return False
        if isinstance(item, TreeXattr):
            total = self._xattr_bytes[item.index] + xattr_size(item.name, item.value)
            return len(item.value) <= MAX_XATTR_SIZE and total <= MAX_XATTR_BYTES
        return isinstance(item, TreeLink) or item.offset % CHUNK_SIZE + item.length <= CHUNK_SIZE


class PageBuilder:
    """Turns a backup's items into pages that each fit into one command of a restore.

    Attributes:
        items: The current page.
        objects: The data of its slices that are not inline, by `SliceObjects.number`.
    """

    def __init__(self) -> None:
        self._inline_index = self._inline_bytes = 0
        self.start_page()

    def start_page(self) -> None:
        self.items: list[TreeItem] = []
        self.objects: list[bytes] = []
        self._item_bytes = self._data_bytes = 0

    @property
    def is_full(self) -> bool:
        return (
            len(self.items) >= ITEMS_PER_PAGE
            or self._item_bytes >= BYTES_PER_PAGE
            or self._data_bytes >= _DATA_BYTES_PER_PAGE
        )

    def add(self, item: BackupItem, data: bytes) -> None:
        """Add an item. `data` is the content of an extent, and otherwise empty."""
        if not isinstance(item, Extent | Hole):
            self.items.append(item)
        elif isinstance(item, Hole) or self._admit_inline(item):
            self.items.append(TreeSlice(item.index, 0, Slice(item.offset, item.length, data=data)))
        else:
            objects = SliceObjects(0, len(self.objects), encode_checksums(data))
            self.items.append(TreeSlice(item.index, 0, Slice(item.offset, item.length, objects)))
            self.objects.append(data)
        self._item_bytes += len(_encode(self.items[-1]))
        self._data_bytes += len(data)

    def _admit_inline(self, extent: Extent) -> bool:
        """Decide whether to store an extent inline. No file gets more than INLINE_LIMIT bytes on the metaservers."""
        if extent.index > self._inline_index:
            self._inline_index, self._inline_bytes = extent.index, 0
        if max(extent.offset, self._inline_bytes) + extent.length > INLINE_LIMIT:
            return False
        self._inline_bytes += extent.length
        return True
