"""Divide a directory tree into the pieces and pages of a backup, without I/O. See docs/development/formats.md.

A backup shares a piece with the previous one only if both have cut it in the same places. A cut therefore never depends
on how much came before it. Large files are cut at fixed offsets, and everything else where a hash says so (see
`_is_boundary`). Adding or removing a file then changes only the pieces next to it.

The data of a file is divided in three steps:

1. The *parts* are what remains visible of its slices, of which newer ones hide older ones.
2. An *extent* consists of adjacent parts, up to the next multiple of OBJECT_SIZE. It is an item of the metadata.
3. A *run* is what an extent has between two multiples of PIECE_BYTES. A run of that full size is a data piece of its
   own. Shorter runs, such as small files, are packed together.

None of the cuts depends on how slices store the content, so compaction and tiering move none of them.

A *piece* is the unit that a backup stores and shares, and a *page* is a group of pieces that can be shared as a whole.
The *identity* of either changes whenever its content may have changed, and is known without reading the data. A *slice*
is one write to a range of a file, as the file system stores it, and lies within one *chunk* of 64 MiB.

The tree arrives as a sequence of *items*: inodes, links, extended attributes and slices. Items refer to a file by its
`index`, which is its position among the tree's inodes. A page's *key* lets the next backup find the corresponding page
of this one. PIECE_BYTES is 256 KiB, and OBJECT_SIZE is 4 MiB. Only the pieces of volumes have a `number`, so it is 0.
"""

from __future__ import annotations

import hashlib
import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec

from curve_storage.fs.protocol.model import CHUNK_SIZE, OBJECT_SIZE
from curve_storage.fs.protocol.snapshots import TreeItem, TreeSlice
from curve_storage.snapshotclone.store.directory_format import BackupItem, Extent, ItemEncoder
from curve_storage.snapshotclone.store.format import MAX_PIECE_BYTES, PIECE_BYTES, Content
from curve_storage.snapshotclone.store.source_pages import SourcePage, SourcePiece
from curve_storage.units import KiB, MiB

AVERAGE_PIECE_BYTES: Final = PIECE_BYTES
"""The average size of a data piece into which short runs are packed."""
_MIN_RUN_WEIGHT: Final = KiB
"""Shorter runs count as this many bytes, which limits their number in a piece."""
_METADATA_PIECE_BYTES: Final = 64 * KiB
"""The average size of a metadata piece."""
_PAGE_WEIGHT: Final = 4 * MiB
"""The average weight of a page, which estimates the memory that its pieces take before they are read."""
_PIECE_WEIGHT: Final = 4 * KiB
"""What each piece adds to the weight of its page, besides its inline data and its parts."""
_PART_WEIGHT: Final = 512
_TWO_NUMBERS: Final = struct.Struct("<QQ")


class Part(NamedTuple):
    """The bytes of a slice between two file offsets."""

    item: TreeSlice
    start: int
    end: int


Origin = bytes | list[Part]
"""The content of a metadata piece, or where to find that of a data piece."""
Pages = Iterator[SourcePage[Origin]]
"""The pages that a call has completed, which are often none. The call takes effect only as they are consumed."""


def _hash(data: bytes) -> int:
    """Return a hash of 63 bits."""
    return int.from_bytes(hashlib.sha256(data).digest()[:8]) >> 1


def _is_boundary(hashed: int, weight: int, average: int) -> bool:
    """Return whether a group ends after an element with this hash and weight.

    The probability is `weight / average`, so groups weigh `average` on average. The answer depends on no other element.
    """
    return hashed % average < weight


def _find_visible_parts(slices: Sequence[TreeSlice]) -> list[Part]:
    """Return the data that no later slice hides, in the order of the offsets. `slices` has the oldest first."""
    parts: list[Part] = []
    for item in slices:
        start = item.file_slice.offset
        end = item.file_slice.end
        first_overlapping = bisect_right(parts, start, key=lambda part: part.end)
        first_behind = bisect_left(parts, end, key=lambda part: part.start)
        overlapping = parts[first_overlapping:first_behind]
        # The slice replaces the overlapping parts, except for what sticks out on either side.
        replacement = []
        if overlapping and overlapping[0].start < start:
            replacement.append(overlapping[0]._replace(end=start))
        if not item.file_slice.is_hole:
            replacement.append(Part(item, start, end))
        if overlapping and overlapping[-1].end > end:
            replacement.append(overlapping[-1]._replace(start=end))
        parts[first_overlapping:first_behind] = replacement
    return parts


def _split(parts: Iterable[Part], unit: int) -> Iterator[list[Part]]:
    """Yield groups of adjacent parts. A group ends at a gap and at each multiple of `unit`, where parts are cut."""
    group: list[Part] = []
    for part in parts:
        start = part.start
        while start < part.end:
            if group and (group[-1].end != start or start % unit == 0):
                yield group
                group = []
            next_multiple = (start // unit + 1) * unit
            end = min(part.end, next_multiple)
            group.append(Part(part.item, start, end))
            start = end
    if group:
        yield group


class _PageGrouper:
    """Groups the pieces of one kind into pages."""

    def __init__(self, content: Content) -> None:
        self._content = content
        self._pieces: list[SourcePiece[Origin]] = []
        self._key = 0
        """The key of the open page, which is that of its first piece."""
        self._weight = 0

    def add(self, piece: SourcePiece[Origin], key: int, content_weight: int) -> Pages:
        """Add a piece to the open page. `key` is a hash that is the same for this piece in the next backup."""
        if not self._pieces:
            self._key = key
        weight = content_weight + _PIECE_WEIGHT
        self._pieces.append(piece)
        self._weight += weight
        is_too_heavy = self._weight >= 4 * _PAGE_WEIGHT
        # The limit ends a page for which no hash does. Such a cut depends on what came before it, but is rare. The high
        # bits of the key serve as the piece's hash.
        if is_too_heavy or _is_boundary(key >> 32, weight, _PAGE_WEIGHT):
            yield from self.end_page()

    def end_page(self) -> Pages:
        pieces = self._pieces
        if not pieces:
            return
        self._pieces = []
        self._weight = 0
        yield SourcePage(
            content=self._content,
            key=self._key,
            identity=hashlib.sha256(b"".join(piece.identity for piece in pieces)).digest(),
            # The progress of a backup counts only the data of files.
            progress_bytes=sum(piece.size for piece in pieces) if self._content is Content.FILE_DATA else 0,
            list_pieces=lambda: pieces,
        )


class _MetadataStream:
    """Packs items into metadata pieces."""

    def __init__(self) -> None:
        self.pages = _PageGrouper(Content.FILE_METADATA)
        self._encoder = ItemEncoder()
        self._items: list[bytes] = []
        self._size = 0

    def add(self, item: BackupItem) -> Pages:
        encoded = self._encoder.encode(item)
        self._items.append(encoded)
        self._size += len(encoded)
        # Equal items are common. Without a minimum size, each of them would end a piece if one does.
        if self._size < _METADATA_PIECE_BYTES // 8:
            return
        is_too_large = self._size >= 8 * _METADATA_PIECE_BYTES
        if is_too_large or _is_boundary(_hash(encoded), len(encoded), _METADATA_PIECE_BYTES):
            yield from self.end_piece()

    def end_piece(self) -> Pages:
        if not self._items:
            return
        data = msgspec.msgpack.encode([msgspec.Raw(item) for item in self._items])
        self._items = []
        self._size = 0
        piece = SourcePiece[Origin](number=0, size=len(data), identity=hashlib.sha256(data).digest(), origin=data)
        yield from self.pages.add(piece, _hash(piece.identity), len(data))


@dataclass
class _OpenDataPiece:
    """The runs that have been collected for the next data piece."""

    key: int
    size: int = 0
    parts: list[Part] = field(default_factory=list)
    run_identities: list[bytes] = field(default_factory=list)


class _DataStream:
    """Packs runs into data pieces."""

    def __init__(self) -> None:
        self.pages = _PageGrouper(Content.FILE_DATA)
        self._open: _OpenDataPiece | None = None

    def add(self, run: list[Part], identity: bytes) -> Pages:
        """Add a run, whose `identity` must differ from that of every run with other content."""
        first = run[0]
        length = run[-1].end - first.start
        is_full_size = length == PIECE_BYTES
        # The inode number and the offset remain the same when the run is overwritten or other files are added.
        position_hash = _hash(_TWO_NUMBERS.pack(first.item.ino, first.start))

        # A full-size run must be a piece of its own, so it ends the open piece here and its own one below.
        if self._open is not None and (is_full_size or self._open.size + length > MAX_PIECE_BYTES):
            yield from self.end_piece()
        if self._open is None:
            # Hashing again makes the ends of pages independent of the ends of pieces.
            self._open = _OpenDataPiece(key=_hash(position_hash.to_bytes(8)))
        self._open.size += length
        self._open.parts += run
        self._open.run_identities.append(identity)
        if is_full_size or _is_boundary(position_hash, max(length, _MIN_RUN_WEIGHT), AVERAGE_PIECE_BYTES):
            yield from self.end_piece()

    def end_piece(self) -> Pages:
        ended = self._open
        if ended is None:
            return
        self._open = None
        identity = hashlib.sha256(b"".join(ended.run_identities)).digest()
        piece = SourcePiece[Origin](number=0, size=ended.size, identity=identity, origin=ended.parts)
        weight = sum(len(part.item.file_slice.data) + _PART_WEIGHT for part in ended.parts)
        yield from self.pages.add(piece, ended.key, weight)


class Packer:
    """Turns the items of a directory tree into the pages of a backup. Call `add` for each in order, then `finish`."""

    def __init__(self) -> None:
        self._metadata = _MetadataStream()
        self._data = _DataStream()
        self._chunk_slices: list[TreeSlice] = []
        """The slices of the current chunk of a file. What is visible of them is known only after the last one."""

    def add(self, item: TreeItem) -> Pages:
        """Add the next item of the directory tree, and yield the pages that are now complete."""
        if self._chunk_slices and not _is_in_same_chunk(item, self._chunk_slices[0]):
            yield from self._end_chunk()
        if isinstance(item, TreeSlice):
            self._chunk_slices.append(item)
        else:
            yield from self._metadata.add(item)

    def finish(self) -> Pages:
        """Yield the remaining pages, after the whole directory tree has been added."""
        # Each of these can add to what the later ones end.
        yield from self._end_chunk()
        yield from self._data.end_piece()
        yield from self._metadata.end_piece()
        yield from self._data.pages.end_page()
        yield from self._metadata.pages.end_page()

    def _end_chunk(self) -> Pages:
        """Add the visible data of the current chunk: its extents to the metadata, and their runs to the data."""
        slices = self._chunk_slices
        self._chunk_slices = []
        # A slice can have hundreds of runs, so it is hashed only once. Slices are not hashable, hence `id`.
        slice_identities = {id(item): _identify_slice(item) for item in slices}
        for extent in _split(_find_visible_parts(slices), OBJECT_SIZE):
            start = extent[0].start
            yield from self._metadata.add(Extent(index=slices[0].index, offset=start, length=extent[-1].end - start))
            for run in _split(extent, PIECE_BYTES):
                identity = b"".join(
                    slice_identities[id(part.item)] + _TWO_NUMBERS.pack(part.start, part.end) for part in run
                )
                yield from self._data.add(run, identity)


def _identify_slice(item: TreeSlice) -> bytes:
    """Return a value that identifies a slice's content without reading it.

    That is possible because objects never change and have random names.
    """
    return hashlib.sha256(msgspec.msgpack.encode([item.ino, item.file_slice])).digest()


def _is_in_same_chunk(item: TreeItem, other: TreeSlice) -> bool:
    """Return whether an item is a slice of the same chunk of the same file. In a tree, such slices are consecutive."""
    return (
        isinstance(item, TreeSlice)
        and item.index == other.index
        and item.file_slice.offset // CHUNK_SIZE == other.file_slice.offset // CHUNK_SIZE
    )
