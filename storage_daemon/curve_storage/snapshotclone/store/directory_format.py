"""Map a directory tree to the pieces of a backup and back, without I/O. See docs/development/formats.md.

Metadata pieces list the items of the tree. Data pieces hold the bytes of all its extents, in the same order. Nothing in
them refers to an inode number or an object, so a backup cannot name anything outside the directory that it restores.
"""

from __future__ import annotations

import hashlib
import struct
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from typing import Annotated, Any, Final, NamedTuple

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
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.format import MAX_PIECE_BYTES, PIECE_BYTES, Content, SourcePage, SourcePiece
from curve_storage.units import KiB, MiB

AVERAGE_PIECE_BYTES: Final = PIECE_BYTES
"""The average size of a piece into which smaller parts of files are packed."""
_MIN_PART_WEIGHT: Final = KiB
"""Smaller parts count as this many bytes, which limits their number in a piece."""
_METADATA_PIECE_BYTES: Final = 64 * KiB
"""The average size of a metadata piece."""
_PAGE_WEIGHT: Final = 4 * MiB
"""The average memory that the pieces of a page take before they are read."""
_PIECE_WEIGHT: Final = 4 * KiB
_PART_WEIGHT: Final = 512
_DATA_BYTES_PER_PAGE: Final = 4 * OBJECT_SIZE
_RANGE: Final = struct.Struct("<QQ")


class Extent(msgspec.Struct, array_like=True, tag=5):
    """A range of a file in a backup. Its content is the next `length` bytes of the backup's stream of file data."""

    index: Number
    offset: Number
    length: Annotated[int, msgspec.Meta(gt=0, le=OBJECT_SIZE)]


BackupItem = TreeInode | TreeLink | TreeXattr | Extent


class Part(NamedTuple):
    """The bytes of a slice between two file offsets."""

    item: TreeSlice
    start: int
    end: int


Origin = bytes | list[Part]
"""The content of a metadata piece, or where to find that of a data piece."""
_encode: Final = msgspec.msgpack.encode


def visible_parts(items: Sequence[TreeSlice]) -> list[Part]:
    """Return the data of a file's slices that no later slice hides, in the order of the offsets."""
    parts: list[Part] = []
    for item in items:
        start, end = item.file_slice.offset, item.file_slice.end
        first = bisect_right(parts, start, key=lambda part: part.end)
        last = bisect_left(parts, end, key=lambda part: part.start)
        before = [parts[first]._replace(end=start)] if first < last and parts[first].start < start else []
        after = [parts[last - 1]._replace(start=end)] if first < last and parts[last - 1].end > end else []
        parts[first:last] = [*before, *([] if item.file_slice.is_hole else [Part(item, start, end)]), *after]
    return parts


def _split(parts: Iterable[Part], unit: int) -> Iterator[list[Part]]:
    """Yield the runs of adjacent data that lie between two multiples of `unit`."""
    run: list[Part] = []
    for item, start, end in parts:
        while start < end:
            if run and (run[-1].end != start or not start % unit):
                yield run
                run = []
            run.append(Part(item, start, min(end, start - start % unit + unit)))
            start = run[-1].end
    if run:
        yield run


def _hash(data: bytes) -> int:
    return int.from_bytes(hashlib.sha256(data).digest()[:8]) >> 1


class _PageGrouper:
    """Groups the pieces of one kind into pages, which end at places that do not depend on earlier pieces."""

    def __init__(self, content: Content) -> None:
        self._content = content
        self._pieces: list[SourcePiece[Origin]] = []
        self._key = self._weight = 0

    def add(self, piece: SourcePiece[Origin], key: int, weight: int) -> Iterator[SourcePage[Origin]]:
        if not self._pieces:
            self._key = key
        self._pieces.append(piece)
        self._weight += weight + _PIECE_WEIGHT
        if (key >> 32) % _PAGE_WEIGHT < weight + _PIECE_WEIGHT or self._weight >= 4 * _PAGE_WEIGHT:
            yield from self.finish()

    def finish(self) -> Iterator[SourcePage[Origin]]:
        if pieces := self._pieces:
            self._pieces = []
            self._weight = 0
            identity = hashlib.sha256(b"".join(piece.identity for piece in pieces)).digest()
            size = sum(piece.size for piece in pieces) if self._content is Content.FILE_DATA else 0
            yield SourcePage(self._content, self._key, identity, size, lambda: pieces)


class _RelativeIndexes:
    """Stores the indexes in each item as differences from the item before, so that a new file changes few items."""

    def __init__(self) -> None:
        self._index = self._parent = 0

    def encode(self, item: BackupItem) -> bytes:
        fields = [_TAGS[type(item)], *msgspec.structs.astuple(item)]
        fields[1] = item.index - self._index
        self._index = item.index
        if isinstance(item, TreeInode | TreeLink):
            fields[2] = item.parent - self._parent
            self._parent = item.parent
        return _encode(fields)

    def decode(self, fields: list[Any]) -> BackupItem:
        fields[1] = self._index = self._index + fields[1]
        if fields[0] in (_TAGS[TreeInode], _TAGS[TreeLink]):
            fields[2] = self._parent = self._parent + fields[2]
        item: BackupItem = _decode_item(_encode(fields))
        return item


_TAGS: Final = {kind: kind.__struct_config__.tag for kind in (TreeInode, TreeLink, TreeXattr, Extent)}
_decode_item: Final = msgspec.msgpack.Decoder(BackupItem).decode


class Packer:
    """Splits the metadata and data of a directory tree into the pieces that a backup stores, grouped into pages.

    The pieces follow from the content of the files, and not from how slices store it, so compaction and tiering change
    none of them. Large files are cut at fixed offsets. Where a piece of small files ends depends on their inode
    numbers, so adding or removing a file changes only the pieces next to it.

    Objects never change and have random names, which therefore give a piece its identity without reading it.
    """

    def __init__(self) -> None:
        self._slices: list[TreeSlice] = []
        self._indexes = _RelativeIndexes()
        self._items: list[bytes] = []
        self._item_bytes = 0
        self._parts: list[Part] = []
        self._identity = hashlib.sha256()
        self._data_bytes = self._data_key = 0
        self._metadata_pages = _PageGrouper(Content.FILE_METADATA)
        self._data_pages = _PageGrouper(Content.FILE_DATA)

    def add(self, item: TreeItem) -> Iterator[SourcePage[Origin]]:
        """Add the next metadata record of the directory tree, and yield the backup pages that are now complete."""
        if self._slices and not (isinstance(item, TreeSlice) and _chunk_of(item) == _chunk_of(self._slices[0])):
            yield from self._end_chunk()
        if isinstance(item, TreeSlice):
            self._slices.append(item)
        else:
            yield from self._add_item(item)

    def finish(self) -> Iterator[SourcePage[Origin]]:
        """Yield the remaining backup pages, after the whole directory tree has been added."""
        yield from self._end_chunk()
        yield from self._end_data_piece()
        yield from self._end_metadata_piece()
        yield from self._data_pages.finish()
        yield from self._metadata_pages.finish()

    def _end_chunk(self) -> Iterator[SourcePage[Origin]]:
        slices = self._slices
        self._slices = []
        identities = {id(item): hashlib.sha256(_encode([item.ino, item.file_slice])).digest() for item in slices}
        for extent in _split(visible_parts(slices), OBJECT_SIZE):
            start = extent[0].start
            yield from self._add_item(Extent(slices[0].index, start, extent[-1].end - start))
            for run in _split(extent, PIECE_BYTES):
                identity = b"".join(identities[id(item)] + _RANGE.pack(start, end) for item, start, end in run)
                yield from self._add_run(run, identity)

    def _add_run(self, run: list[Part], identity: bytes) -> Iterator[SourcePage[Origin]]:
        length = run[-1].end - run[0].start
        key = _hash(_RANGE.pack(run[0].item.ino, run[0].start))
        if length == PIECE_BYTES or self._data_bytes + length > MAX_PIECE_BYTES:
            yield from self._end_data_piece()
        if not self._parts:
            self._data_key = _hash(key.to_bytes(8))
        self._parts += run
        self._identity.update(identity)
        self._data_bytes += length
        if length == PIECE_BYTES or key % AVERAGE_PIECE_BYTES < max(length, _MIN_PART_WEIGHT):
            yield from self._end_data_piece()

    def _end_data_piece(self) -> Iterator[SourcePage[Origin]]:
        if parts := self._parts:
            piece = SourcePiece[Origin](0, self._data_bytes, self._identity.digest(), parts)
            self._parts, self._identity, self._data_bytes = [], hashlib.sha256(), 0
            weight = sum(len(part.item.file_slice.data) + _PART_WEIGHT for part in parts)
            yield from self._data_pages.add(piece, self._data_key, weight)

    def _add_item(self, item: BackupItem) -> Iterator[SourcePage[Origin]]:
        self._items.append(encoded := self._indexes.encode(item))
        self._item_bytes += len(encoded)
        # Equal items are common, and must not each end a piece.
        if self._item_bytes >= 8 * _METADATA_PIECE_BYTES or (
            self._item_bytes >= _METADATA_PIECE_BYTES // 8 and _hash(encoded) % _METADATA_PIECE_BYTES < len(encoded)
        ):
            yield from self._end_metadata_piece()

    def _end_metadata_piece(self) -> Iterator[SourcePage[Origin]]:
        if self._items:
            data = _encode(list(map(msgspec.Raw, self._items)))
            self._items = []
            self._item_bytes = 0
            piece = SourcePiece[Origin](0, len(data), hashlib.sha256(data).digest(), data)
            yield from self._metadata_pages.add(piece, _hash(piece.identity), len(data))


def _chunk_of(item: TreeSlice) -> tuple[int, int]:
    """Return the file and the chunk of a slice. The slices of a chunk are consecutive in a tree, oldest first."""
    return item.index, item.file_slice.offset // CHUNK_SIZE


class ItemDecoder:
    """Decodes the metadata pieces of a backup, which it must be given in order."""

    def __init__(self) -> None:
        self._indexes = _RelativeIndexes()

    def decode(self, data: bytes) -> list[BackupItem]:
        """Return the items of the next piece. Raise Corruption if it is invalid."""
        try:
            return [self._indexes.decode(fields) for fields in format.decode(data, list[list[Any]])]
        except (msgspec.MsgspecError, LookupError, TypeError, OverflowError, RecursionError) as error:
            raise Corruption("a metadata piece has an invalid item") from error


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

    These are pages of tree items as in `fs.snapshots`, and unrelated to the pages of pieces in `format`.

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
        """Add a backup's metadata record to the current page. `data` is the content of an extent, or else empty."""
        if not isinstance(item, Extent):
            self.items.append(item)
        elif self._admit_inline(item):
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
            self._inline_index = extent.index
            self._inline_bytes = 0
        if max(extent.offset, self._inline_bytes) + extent.length > INLINE_LIMIT:
            return False
        self._inline_bytes += extent.length
        return True
