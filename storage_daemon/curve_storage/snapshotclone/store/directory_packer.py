"""Divide a directory tree into the pieces and pages of a backup, without I/O. See docs/development/formats.md.

A *piece* is the unit that a backup stores, and a *page* is a group of pieces. The *identity* of a piece changes
whenever its content may have changed, and is known without reading the data. The tree arrives as a sequence of *items*:
inodes, links, extended attributes and slices. It leaves as two streams of pieces, one for metadata and one for data.
A *slice* is the record of one written range of a file. A piece's `origin` is what the upload needs to get its content:
the encoded items of a metadata piece, or the parts of slices from which a data piece is read.

A backup shares a piece with the previous one only if both have cut it in the same places, so a cut must not depend on
what came before it. Large files are cut at fixed offsets. Small things are packed together, and `is_boundary` decides
from the hash of each whether the piece ends after it. Only a size limit, which is rarely reached, forces other cuts.

The data of a file is divided in three steps. For example, a slice at 0-600 KiB is overwritten at 100-200 KiB:

    Parts     What remains visible of the slices                        0-100, 100-200, 200-600
    Extents   Adjacent parts, cut at multiples of OBJECT_SIZE (4 MiB)   0-600
    Runs      An extent, cut at multiples of PIECE_BYTES (256 KiB)      0-256, 256-512, 512-600

The extent replaces the slices in the metadata. The first two runs have the full size, so each is a piece. The last one
is packed with the short runs that follow. The cuts are the same after a compaction has merged the slices.

An item's `index` is the position of its file among the inodes. Only the pieces of volumes have a `number`, so it is 0.
"""

import hashlib
import struct
from dataclasses import dataclass, field
from typing import Final

import msgspec

from curve_storage.fs.protocol.model import CHUNK_SIZE, OBJECT_SIZE
from curve_storage.fs.protocol.snapshots import TreeItem, TreeSlice
from curve_storage.snapshotclone.store.directory_format import BackupItem, Extent, ItemEncoder
from curve_storage.snapshotclone.store.file_parts import Part, find_visible_parts, split_parts
from curve_storage.snapshotclone.store.format import MAX_PIECE_BYTES, PIECE_BYTES, Content
from curve_storage.snapshotclone.store.page_grouper import Origin, PageGrouper, Pages, hash63, is_boundary
from curve_storage.snapshotclone.store.source_pages import SourcePiece
from curve_storage.units import KiB

AVERAGE_PIECE_BYTES: Final = PIECE_BYTES
"""The average size of a data piece into which short runs are packed."""
_MIN_RUN_WEIGHT: Final = KiB
"""Shorter runs count as this many bytes, which limits their number in a piece."""
_METADATA_PIECE_BYTES: Final = 64 * KiB
"""The average size of a metadata piece."""
_PART_WEIGHT: Final = 512
"""The estimated memory of a part, besides its inline data. `PageGrouper` limits the memory of a page."""
_TWO_NUMBERS: Final = struct.Struct("<QQ")


class _MetadataStream:
    """Packs items into metadata pieces."""

    def __init__(self) -> None:
        self.pages = PageGrouper(Content.FILE_METADATA)
        self._encoder = ItemEncoder()
        self._items: list[bytes] = []
        self._size = 0

    def add(self, item: BackupItem) -> Pages:
        encoded = self._encoder.encode(item)
        self._items.append(encoded)
        self._size += len(encoded)
        # Many items have the same encoding, and so the same hash. If that hash is a boundary, each of them would become
        # a tiny piece without this minimum size.
        if self._size < _METADATA_PIECE_BYTES // 8:
            return
        is_too_large = self._size >= 8 * _METADATA_PIECE_BYTES
        if is_too_large or is_boundary(hash63(encoded), len(encoded), _METADATA_PIECE_BYTES):
            yield from self.end_piece()

    def end_piece(self) -> Pages:
        if not self._items:
            return
        data = msgspec.msgpack.encode([msgspec.Raw(item) for item in self._items])
        self._items = []
        self._size = 0
        piece = SourcePiece[Origin](number=0, size=len(data), identity=hashlib.sha256(data).digest(), origin=data)
        yield from self.pages.add(piece, hash63(piece.identity), len(data))


@dataclass
class _OpenDataPiece:
    """The runs that have been collected for the next data piece. `key` is the hash that may end a page after it."""

    key: int
    size: int = 0
    parts: list[Part] = field(default_factory=list)
    run_identities: list[bytes] = field(default_factory=list)


class _DataStream:
    """Packs runs into data pieces."""

    def __init__(self) -> None:
        self.pages = PageGrouper(Content.FILE_DATA)
        self._open: _OpenDataPiece | None = None

    def add(self, run: list[Part], identity: bytes) -> Pages:
        """Add a run, whose `identity` must differ from that of every run with other content."""
        first = run[0]
        length = run[-1].end - first.start
        is_full_size = length == PIECE_BYTES
        # The inode number and the offset remain the same when the run is overwritten or other files are added.
        position_hash = hash63(_TWO_NUMBERS.pack(first.item.ino, first.start))

        # A full-size run must be a piece of its own, so a piece ends both before it (here) and after it (below).
        if self._open is not None and (is_full_size or self._open.size + length > MAX_PIECE_BYTES):
            yield from self.end_piece()
        if self._open is None:
            # Hashing again makes the ends of pages independent of the ends of pieces.
            self._open = _OpenDataPiece(key=hash63(position_hash.to_bytes(8)))
        self._open.size += length
        self._open.parts += run
        self._open.run_identities.append(identity)
        if is_full_size or is_boundary(position_hash, max(length, _MIN_RUN_WEIGHT), AVERAGE_PIECE_BYTES):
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
    """Turns the items of a directory tree into the pages of a backup. Call `add` for each in order, then `finish`.

    Both are generators of the pages that they complete, and take effect only as they are consumed.
    """

    def __init__(self) -> None:
        self._metadata = _MetadataStream()
        self._data = _DataStream()
        self._chunk_slices: list[TreeSlice] = []
        """The slices in the current 64 MiB (*chunk*) of a file. What is visible is known only after the last one."""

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
        # The order matters: ending a chunk adds to the open pieces, and ending a piece adds to the open page.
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
        for extent in split_parts(find_visible_parts(slices), OBJECT_SIZE):
            start = extent[0].start
            yield from self._metadata.add(Extent(index=slices[0].index, offset=start, length=extent[-1].end - start))
            for run in split_parts(extent, PIECE_BYTES):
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
