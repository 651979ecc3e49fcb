"""Tests of how a directory tree is divided into the chunks of a backup, and of the checks when it is read back."""

from __future__ import annotations

import stat
from collections.abc import Iterable

import msgspec
import pytest
from msgspec.structs import replace

from curve_storage.errors import Corruption
from curve_storage.fs.protocol.model import CHUNK_SIZE, INLINE_LIMIT, OBJECT_SIZE, Slice, SliceObjects
from curve_storage.fs.protocol.snapshots import TreeInode, TreeItem, TreeLink, TreeSlice, TreeXattr
from curve_storage.snapshotclone.directory_format import (
    BackupItem,
    Extent,
    Hole,
    PackedChunk,
    Packer,
    PageBuilder,
    TreeTotals,
    decode_items,
)
from curve_storage.snapshotclone.format import Content
from curve_storage.units import KiB, MiB

TOP = TreeInode(0, 0, b"", stat.S_IFDIR | 0o755, 1, 2, 3, 4, 5, 4096)
FILE = replace(TOP, index=1, name=b"f", mode=stat.S_IFREG | 0o644, size=100)


def pack(items: Iterable[TreeItem], content: Content = Content.FILE_DATA) -> list[PackedChunk]:
    packer = Packer()
    chunks = [*(chunk for item in items for chunk in packer.add(item)), *packer.finish()]
    return [chunk for chunk in chunks if chunk.content is content]


def files(inos: Iterable[int], length: int = 64 * KiB) -> list[TreeSlice]:
    if length <= INLINE_LIMIT:
        return [TreeSlice(index, ino, Slice(0, length, data=bytes(length))) for index, ino in enumerate(inos)]
    return [TreeSlice(index, ino, Slice(0, length, SliceObjects(7, ino))) for index, ino in enumerate(inos)]


def test_stored_items_and_chunk_boundaries_do_not_change() -> None:
    """Existing backups and unfinished uploads depend on them."""
    slices = [Slice(9, 5 * MiB, SliceObjects(7, 8)), Slice(0, 2, data=b"ab"), Slice(1, 3)]
    items = [TOP, TreeLink(1, 0, b"l"), TreeXattr(1, b"k", b"v"), *(TreeSlice(1, 50, each) for each in slices)]
    (chunk,) = pack(items, Content.FILE_METADATA)
    assert msgspec.msgpack.decode(chunk.pieces[0]) == [
        [1, 0, 0, b"", 0o40755, 1, 2, 3, 4, 5, 4096, 0, b"", []],
        [2, 1, 0, b"l"],
        [3, 1, b"k", b"v"],
        [5, 1, 9, 4 * MiB],
        [5, 1, 9 + 4 * MiB, MiB],
        [5, 1, 0, 2],
        [6, 1, 1, 3],
    ]
    assert [chunk.size for chunk in pack(items)] == [4 * MiB, MiB, 2]
    assert [len(chunk.pieces) for chunk in pack(files(range(100)))] == [5, 15, 12, 26, 20, 12, 10]


@pytest.mark.parametrize("length", [INLINE_LIMIT, 64 * KiB])
def test_added_or_removed_file_changes_only_neighbouring_chunks(length: int) -> None:
    before = {chunk.version for chunk in pack(files(range(400), length))}
    for inos in ([5000, *range(400)], [*range(100), *range(101, 400)]):
        after = pack(files(inos, length))
        assert len(after) > 3 and max(chunk.size for chunk in after) <= OBJECT_SIZE
        assert 1 <= sum(chunk.version not in before for chunk in after) <= 2


def test_different_data_has_a_different_version() -> None:
    slices = [Slice(0, 1, data=data) for data in (b"a", b"b")]
    slices += [Slice(0, 1, SliceObjects(*fields)) for fields in ((1, 1), (1, 2), (2, 1), (1, 1, b"crc!"))]
    assert len({pack([TreeSlice(1, 50, each)])[0].version for each in slices}) == len(slices)


def test_large_metadata_is_split_into_chunks_that_can_be_read() -> None:
    items = [TreeXattr(index, b"k", bytes(64 * KiB)) for index in range(40)]
    assert [item for chunk in pack(items, Content.FILE_METADATA) for item in decode_items(chunk.pieces[0])] == items


def test_totals_count_overwritten_data_as_the_quota_does() -> None:
    totals = TreeTotals()
    for item in (TOP, FILE, Extent(1, 0, 80), Extent(1, 20, 80), TreeLink(1, 0, b"l"), TreeXattr(1, b"k", b"v")):
        totals.add(item)
    assert (totals.inodes, totals.usage.files, totals.usage.bytes, totals.data_bytes) == (2, 3, 134, 160)


def test_totals_count_preallocated_ranges_once() -> None:
    totals, file = TreeTotals(), replace(FILE, size=MiB, preallocated=((0, 4096), (2 * MiB, 3 * MiB)))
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
        Hole(0, CHUNK_SIZE - 1, 2),
        Extent(0, 0, OBJECT_SIZE + 1),
        TreeSlice(0, 50, Slice(0, 1, SliceObjects(1, 1))),
    ],
)
def test_invalid_item_is_refused(item: BackupItem) -> None:
    totals = TreeTotals()
    totals.add(TOP)
    with pytest.raises(Corruption):
        totals.add(*decode_items(msgspec.msgpack.encode([item])))


def test_file_cannot_put_unlimited_data_on_the_metaservers() -> None:
    page = PageBuilder()
    for index in (1, 1, 2, 1, 2, 3):
        page.add(Extent(index, 0, INLINE_LIMIT), bytes(INLINE_LIMIT))
    assert [item.index for item in page.items if item.file_slice.data] == [1, 2, 3]
    assert len(page.objects) == 3
