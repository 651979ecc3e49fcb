"""Tests of how a directory tree is divided into the pieces of a backup, and of the checks when it is read back."""

import asyncio
import random
import re
import stat
from collections.abc import Iterable

import msgspec
import pytest
from msgspec.structs import replace

from curve_storage.errors import Corruption
from curve_storage.fs.protocol.model import CHUNK_SIZE, INLINE_LIMIT, OBJECT_SIZE, Slice, SliceObjects
from curve_storage.fs.protocol.snapshots import TreeInode, TreeItem, TreeLink, TreeSlice, TreeXattr
from curve_storage.snapshotclone.store.directory_format import BackupItem, Extent, ItemDecoder, TreeTotals
from curve_storage.snapshotclone.store.directory_packer import Packer
from curve_storage.snapshotclone.store.directory_unpacker import PageBuilder
from curve_storage.snapshotclone.store.format import MAX_PIECE_BYTES, PIECE_BYTES, Content
from curve_storage.snapshotclone.store.source_pages import SourcePiece
from curve_storage.units import GiB, KiB, MiB

TOP = TreeInode(0, 0, b"", stat.S_IFDIR | 0o755, 1, 2, 3, 4, 5, 4096)
FILE = replace(TOP, index=1, name=b"f", mode=stat.S_IFREG | 0o644, size=100)


def pack(items: Iterable[TreeItem], content: Content = Content.FILE_DATA) -> list[SourcePiece]:
    packer = Packer()
    pages = [*(page for item in items for page in packer.add(item)), *packer.finish()]

    async def list_pieces() -> list[SourcePiece]:
        return [piece for page in pages if page.content is content for piece in await page.list_pieces()]

    return asyncio.run(list_pieces())


def files(inos: Iterable[int], length: int = 64 * KiB) -> list[TreeSlice]:
    if length <= INLINE_LIMIT:
        return [TreeSlice(index, ino, Slice(0, length, data=bytes(length))) for index, ino in enumerate(inos)]
    return [TreeSlice(index, ino, Slice(0, length, SliceObjects(7, ino))) for index, ino in enumerate(inos)]


def test_stored_items_and_piece_boundaries_do_not_change() -> None:
    """Existing backups depend on the items, and share less with later ones if the boundaries move."""
    slices = [Slice(9, 5 * MiB, SliceObjects(7, 8)), Slice(0, 2, data=b"ab"), Slice(1, 3)]
    items = [TOP, TreeLink(1, 0, b"l"), TreeXattr(1, b"k", b"v"), *(TreeSlice(1, 50, each) for each in slices)]
    (piece,) = pack(items, Content.FILE_METADATA)
    assert msgspec.msgpack.decode(piece.origin) == [
        [1, 0, 0, b"", 0o40755, 1, 2, 3, 4, 5, 4096, 0, b"", []],
        [2, 1, 0, b"l"],
        [3, 0, b"k", b"v"],
        [5, 0, 0, 1],
        [5, 0, 9, 4 * MiB - 9],
        [5, 0, 4 * MiB, MiB + 9],
    ]
    assert [piece.size for piece in pack(items)] == [PIECE_BYTES - 8, *[PIECE_BYTES] * 19, 9]
    assert [len(piece.origin) for piece in pack(files(range(30)))] == [1, 16, 3, 4, 2, 4]


@pytest.mark.parametrize("length", [INLINE_LIMIT, 64 * KiB])
def test_added_or_removed_file_changes_only_neighbouring_pieces(length: int) -> None:
    before = {piece.identity for piece in pack(files(range(400), length))}
    for inos in ([5000, *range(400)], [*range(100), *range(101, 400)]):
        after = pack(files(inos, length))
        assert len(after) > 3 and max(piece.size for piece in after) <= MAX_PIECE_BYTES
        assert sum(piece.identity not in before for piece in after) <= 2


def test_added_file_changes_little_of_the_metadata() -> None:
    def pieces(numbers: list[int]) -> set[bytes]:
        items = (replace(FILE, index=index, name=b"%d" % each, mtime=each) for index, each in enumerate(numbers, 1))
        return {piece.origin for piece in pack([TOP, *items], Content.FILE_METADATA)}

    before = pieces([*range(20_000)])
    assert len(before) > 4 and len(pieces([99_999, *range(20_000)]) - before) == 1


@pytest.mark.parametrize("seed", range(20))
def test_pieces_follow_from_the_content_and_not_from_the_slices(seed: int) -> None:
    rng = random.Random(seed)
    content = bytearray(2 * MiB)
    slices = []
    for number in range(1, 30):
        start = rng.randrange(0, len(content), 4 * KiB)
        length = min(rng.choice((1, 4 * KiB, 300 * KiB)), len(content) - start)
        content[start : start + length] = (data := bytes([rng.choice((0, number, number))]) * length)
        slices.append(Slice(start, length, data=data if data[0] else b""))
    compacted = [Slice(run.start(), len(run[0]), data=run[0]) for run in re.finditer(rb"[^\0]+", bytes(content))]

    def read(slices: list[Slice]) -> list[bytes]:
        items = [TreeSlice(1, 50, each) for each in slices]
        return [pack(items, Content.FILE_METADATA)[0].origin] + [
            b"".join(
                item.file_slice.data[start - item.file_slice.offset :][: end - start] for item, start, end in parts
            )
            for parts in (piece.origin for piece in pack(items))
        ]

    assert read(slices) == read(compacted) and b"".join(read(slices)[1:]) == content.replace(b"\0", b"")


def test_different_data_has_a_different_identity() -> None:
    slices = [Slice(0, 1, data=data) for data in (b"a", b"b")]
    slices += [Slice(0, 1, SliceObjects(*fields)) for fields in ((1, 1), (1, 2), (2, 1), (1, 1, b"crc!"))]
    assert len({pack([TreeSlice(1, 50, each)])[0].identity for each in slices}) == len(slices)


def test_large_metadata_is_split_into_pieces_that_can_be_read() -> None:
    items = [each for n in range(40) for each in (TreeXattr(n, b"k", bytes(64 * KiB)), TreeLink(n, n % 7, b"l"))]
    pieces = pack(items, Content.FILE_METADATA)
    decoder = ItemDecoder()
    assert [item for piece in pieces for item in decoder.decode(piece.origin)] == items
    assert max(piece.size for piece in pieces) <= MAX_PIECE_BYTES


def test_totals_count_overwritten_data_as_the_quota_does() -> None:
    totals = TreeTotals()
    for item in (TOP, FILE, Extent(1, 0, 80), Extent(1, 20, 80), TreeLink(1, 0, b"l"), TreeXattr(1, b"k", b"v")):
        totals.add(item)
    assert (totals.inodes, totals.usage.files, totals.usage.bytes, totals.data_bytes) == (2, 3, 134, 160)


def test_totals_count_preallocated_ranges_once() -> None:
    totals = TreeTotals()
    file = replace(FILE, size=MiB, preallocated=((0, 4096), (2 * MiB, 3 * MiB)))
    for item in (TOP, file, Extent(1, 0, 4000), Extent(1, 0, 4196)):
        totals.add(item)
    assert totals.usage.bytes == 4096 + MiB + 100


@pytest.mark.parametrize(
    "item",
    [
        replace(FILE, index=2),
        replace(FILE, preallocated=((8, 4),)),
        replace(FILE, parent=1),
        replace(FILE, name=b"n" * 256),
        replace(FILE, target=b"t" * 4096),
        TreeLink(1, 0, b"l"),
        TreeXattr(0, b"k", bytes(65 * KiB)),
        Extent(0, CHUNK_SIZE - 1, 2),
        Extent(0, 0, OBJECT_SIZE + 1),
        TreeSlice(0, 50, Slice(0, 1, SliceObjects(1, 1))),
        [],
        [5, "index"],
        [5, 2**64 - 1, 0, 1],
    ],
)
def test_invalid_item_is_refused(item: BackupItem) -> None:
    totals = TreeTotals()
    totals.add(TOP)
    with pytest.raises(Corruption):
        totals.add(*ItemDecoder().decode(msgspec.msgpack.encode([item])))


def test_file_cannot_put_unlimited_data_on_the_metaservers() -> None:
    page = PageBuilder()
    for index in (1, 1, 2, 1, 2, 3):
        page.add(Extent(index, 0, INLINE_LIMIT), bytes(INLINE_LIMIT))
    assert [item.index for item in page.items if item.file_slice.data] == [1, 2, 3]
    assert len(page.objects) == 3


@pytest.mark.medium
@pytest.mark.parametrize("file_bytes", [128 * KiB, 4 * GiB], ids=["small files", "large file"])
def test_scattered_writes_change_the_identity_of_at_most_three_percent(file_bytes: int) -> None:
    """A backup reads exactly the pieces that have a new identity."""
    total = 4 * GiB

    def write(position: int, length: int, number: int) -> TreeSlice:
        index, offset = divmod(position, file_bytes)
        return TreeSlice(index, 100 + index, Slice(offset, length, SliceObjects(7, number)))

    step = min(file_bytes, CHUNK_SIZE)
    slices = [write(position, step, 1 + position // step) for position in range(0, total, step)]
    known = {piece.identity for piece in pack(slices)}
    positions = random.Random(1).sample(range(0, total, 8 * KiB), 100)
    slices += [write(position, 8 * KiB, total + position) for position in positions]
    slices.sort(key=lambda each: (each.index, each.file_slice.offset // CHUNK_SIZE))
    changed = sum(piece.size for piece in pack(slices) if piece.identity not in known)
    assert 100 * 8 * KiB < changed <= 0.03 * total
