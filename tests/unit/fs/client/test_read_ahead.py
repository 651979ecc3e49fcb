"""Test how much a mount downloads for common patterns of reads, and how early."""

import asyncio
import random
from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.clock import SystemClock
from curve_storage.fs.client.data.object_io import SliceStore
from curve_storage.fs.client.data.read_ahead import MAX_READ_AHEAD_MEMORY
from curve_storage.fs.client.data.reader import ContentReader
from curve_storage.fs.protocol.model import CHUNK_SIZE, OBJECT_SIZE, Inode, Slice, SliceObjects
from curve_storage.fs.protocol.requests.slices import GetSlices, SlicesReply
from curve_storage.units import GiB, KiB, MiB

_PERIOD = 4099
"""The content of every file repeats after this many bytes. It is a prime, so data from a wrong offset differs."""
_PATTERN = memoryview(random.Random(1).randbytes(_PERIOD) * (OBJECT_SIZE // _PERIOD + 2))


def _content(offset: int, size: int) -> memoryview:
    return _PATTERN[offset % _PERIOD :][:size]


class Node(SliceStore):
    """The read path of a mount, with files that exist only as metadata.

    Attributes:
        requests: The file offset and the size of each download so far.
    """

    def __init__(self) -> None:
        metadata: Any = SimpleNamespace(session=1, calls=None)
        super().__init__(None, metadata, StallMonitor(SystemClock(), "test"), 1)
        self.requests: list[tuple[int, int]] = []
        self.bytes_read = 0
        self._last_ino = 1

    async def _get(self, ino: int, file_slice: Slice, start: int, end: int) -> memoryview:
        assert start // OBJECT_SIZE == (end - 1) // OBJECT_SIZE and end <= file_slice.length
        self.requests.append((file_slice.offset + start, end - start))
        await asyncio.sleep(0)
        return _content(file_slice.offset + start, end - start)

    @property
    def bytes_downloaded(self) -> int:
        return sum(size for _, size in self.requests)

    def open(self, size: int, slice_size: int = CHUNK_SIZE) -> ContentReader:
        self._last_ino += 1
        inode = Inode(self._last_ino, 0o100644, 0, 0, 1, 0, 0, 0, size=size)

        async def query(ino: int, wanted: GetSlices) -> SlicesReply:
            await asyncio.sleep(0)
            end = min(size, (wanted.chunk + 1) * CHUNK_SIZE)
            starts = range(wanted.chunk * CHUNK_SIZE, end, slice_size)
            slices = [(at + 1, Slice(at, min(slice_size, end - at), SliceObjects(1, at + 1))) for at in starts]
            return SlicesReply(inode=inode, slices=slices)

        reader = ContentReader(inode.ino, SimpleNamespace(query=query), self)
        reader.update_inode(inode)
        return reader

    async def read_at(self, file: ContentReader, offsets: Iterable[int], size: int = MiB) -> None:
        """Read and verify `size` bytes at each offset, and let the downloads that this starts finish."""
        for offset in offsets:
            self.bytes_read += size
            assert bytes(await file.read(offset, size)) == bytes(_content(offset, size))
            for _ in range(3):
                await asyncio.sleep(0)
            assert self.downloads._memory <= MAX_READ_AHEAD_MEMORY

    def requested_ahead_of(self, offset: int) -> int:
        return max(start + size for start, size in self.requests) - offset


@pytest.fixture
def node() -> Node:
    return Node()


async def test_short_records_download_only_what_is_read(node: Node) -> None:
    shard = node.open(128 * MiB)
    for offset in random.Random(1).sample(range(MiB, 128 * MiB, 4 * MiB), 32):
        await node.read_at(shard, [offset], 4 * KiB)
        await node.read_at(shard, [offset + 4 * KiB, offset + 132 * KiB], 128 * KiB)
    assert node.bytes_downloaded == node.bytes_read


@pytest.mark.parametrize("mebibytes", [2, 3, 4, 7, 12, 30])
async def test_long_records_waste_at_most_a_third(node: Node, mebibytes: int) -> None:
    shard = node.open(GiB)
    for start in random.Random(1).sample(range(MiB, 900 * MiB, 64 * MiB), 6):
        await node.read_at(shard, range(start, start + mebibytes * MiB, MiB))
    assert node.bytes_downloaded <= node.bytes_read * 4 / 3


@pytest.mark.parametrize("size", [64 * KiB, MiB])
async def test_reading_the_beginnings_of_many_files_wastes_little(node: Node, size: int) -> None:
    for _ in range(40):
        file = node.open(GiB)
        await node.read_at(file, range(0, 3 * size, size), size)
        node.downloads.cancel(file.ino)
    assert node.bytes_downloaded <= 1.5 * node.bytes_read


async def test_whole_files_are_expected_again_after_enough_reads(node: Node) -> None:
    abandoned = node.open(GiB)
    await node.read_at(abandoned, [0, MiB])
    node.downloads.cancel(abandoned.ino)
    # The first reader gets only the window of any sequence: a third of 2 MiB, rounded down.
    for expected in (512 * KiB, 6 * MiB):
        file = node.open(80 * MiB)
        node.requests.clear()
        await node.read_at(file, [0, MiB])
        assert node.requested_ahead_of(2 * MiB) == expected
        await node.read_at(file, range(2 * MiB, 80 * MiB, MiB))


async def test_reader_that_skips_every_other_part_downloads_nothing_ahead(node: Node) -> None:
    await node.read_at(node.open(GiB), range(0, 64 * MiB, 2 * MiB))
    assert node.bytes_downloaded == node.bytes_read


@pytest.mark.parametrize("streams", [2, 12, 40])
async def test_concurrent_readers_download_each_file_once(node: Node, streams: int) -> None:
    files = [node.open(8 * MiB) for _ in range(streams)]
    for offset in range(0, 8 * MiB, MiB):
        for file in files:
            await node.read_at(file, [offset])
    assert node.bytes_downloaded == node.bytes_read


@pytest.mark.parametrize("slice_size", [CHUNK_SIZE, 5 * MiB + 1])
async def test_sequential_reader_soon_has_whole_objects_in_flight(node: Node, slice_size: int) -> None:
    size = 2 * CHUNK_SIZE
    file = node.open(size, slice_size)
    await node.read_at(file, range(0, 5 * MiB, MiB))
    for offset in range(5 * MiB, size, MiB):
        assert node.requested_ahead_of(offset) >= min(4 * OBJECT_SIZE, size - offset)
        await node.read_at(file, [offset])
    assert node.bytes_downloaded == size
    if slice_size == CHUNK_SIZE:
        assert len(node.requests) <= size // OBJECT_SIZE + 2


async def test_requests_that_overlap_in_time_and_arrive_out_of_order_are_one_sequence(node: Node) -> None:
    size = 2 * CHUNK_SIZE
    file = node.open(size)
    await node.read_at(file, [0, MiB])
    for offset in range(2 * MiB, size, 2 * MiB):
        await asyncio.gather(node.read_at(file, [offset + MiB]), node.read_at(file, [offset]))
    assert node.bytes_downloaded == size
    assert len(node.requests) <= 1.25 * size / OBJECT_SIZE


async def test_two_readers_of_one_file_are_both_followed(node: Node) -> None:
    file = node.open(GiB)
    for offset in range(0, 24 * MiB, MiB):
        await node.read_at(file, [offset, 512 * MiB + offset])
    node.requests.clear()
    await node.read_at(file, [24 * MiB, 536 * MiB])
    assert not {24 * MiB, 536 * MiB} & {start for start, _ in node.requests}


async def test_reader_that_has_stopped_gives_way_to_one_that_continues(node: Node) -> None:
    for _ in range(2):
        await node.read_at(node.open(GiB), range(0, 8 * MiB, MiB))
    file = node.open(GiB)
    await node.read_at(file, range(0, 96 * MiB, MiB))
    assert node.requested_ahead_of(96 * MiB) >= 4 * OBJECT_SIZE


async def test_reader_that_pauses_for_long_after_each_read_wastes_little(node: Node) -> None:
    file = node.open(GiB)
    for offset in range(0, 60 * MiB, MiB):
        await node.read_at(file, [offset])
        for _ in range(2):
            node.downloads.evict_idle()
    assert node.bytes_downloaded <= 1.5 * node.bytes_read


@pytest.mark.parametrize("seed", range(4))
async def test_random_mixture_of_reads_returns_the_right_bytes(node: Node, seed: int) -> None:
    rng = random.Random(seed)
    file = node.open(96 * MiB, rng.choice((300 * KiB + 1, 9 * MiB + 7)))

    async def read_a_run() -> None:
        size = rng.randint(1, MiB)
        start = rng.choice((0, rng.randrange(70 * MiB)))
        await node.read_at(file, range(start, start + rng.randint(1, 20) * size, size), size)
        if rng.random() < 0.3:
            node.downloads.cancel(file.ino)

    for _ in range(5):
        await asyncio.gather(*[read_a_run() for _ in range(3)])
