"""Test when a mount prefetches small files, and the regions of a file that is read in random order."""

from __future__ import annotations

import asyncio
import os
import random
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.errors import Corruption
from curve_storage.fs.client.cache.prefetch import MAX_CONCURRENT_DOWNLOADS, MIN_MISSES_PER_FILE, REGION_SIZE
from curve_storage.fs.client.data.object_io import MAX_PREFETCH_BUDGET
from curve_storage.fs.protocol.model import PIECE_SIZE
from tests.unit.fs.client.test_cache import gets_of, until

REGIONS = MAX_CONCURRENT_DOWNLOADS + 1
SIZE = REGIONS * REGION_SIZE
OFFSETS = [(100 + (number + 1) * 67 * PIECE_SIZE) % SIZE for number in range(SIZE // PIECE_SIZE)]
"""One offset in each checksummed piece of the file, in an order that never looks sequential."""


class Reader:
    """A mount that has opened a file. Downloads of whole regions wait while `allow_regions` is clear.

    The mount's clock advances only during downloads: by `region_seconds` for a region, and otherwise by one second.
    """

    def __init__(self, world: Any, cache_size: int) -> None:
        self.data, self.ino = bytearray(random.Random(2).randbytes(SIZE)), world.node
        self.writer = world.mount(1)
        world.cache_size = cache_size
        self.mount = world.mount(2)
        self.allow_regions = asyncio.Event()
        self.allow_regions.set()
        self.waiting = self.handle = self._now = 0
        self.region_seconds = 2
        files = self.mount.files
        files.metadata.clock = files.prefetcher._clock = SimpleNamespace(monotonic=lambda: self._now)
        store = self.mount.files.objects.stores.client(0)
        self._store_get, store.get = store.get, self._get
        self.gets = gets_of(self.mount)

    @classmethod
    async def open(cls, world: Any, cache_size: int = 2 * SIZE) -> Reader:
        reader = cls(world, cache_size)
        await reader.writer.write(reader.data, flags=os.O_DSYNC)
        reader.handle = await reader.mount.open()
        return reader

    async def _get(self, name: str, offset: int, length: int) -> Any:
        self._now += self.region_seconds if length == REGION_SIZE else 1
        if length == REGION_SIZE:
            self.waiting += 1
            try:
                await self.allow_regions.wait()
            finally:
                self.waiting -= 1
        return await self._store_get(name, offset, length)

    @property
    def region_downloads(self) -> int:
        return sum(length == REGION_SIZE for _, length in self.gets)

    async def read(self, offsets: list[int]) -> None:
        """Read and verify a few bytes at each offset. If downloads can finish, wait for them after each read."""
        files = self.mount.files
        for offset in offsets:
            assert await files.read(self.ino, offset, 10, os.O_DIRECT) == self.data[offset : offset + 10]
            if self.allow_regions.is_set():
                await until(lambda: not files.prefetcher._downloads and not files.cache._pending_bytes)


async def test_many_random_reads_download_each_region_once(world: Any) -> None:
    reader = await Reader.open(world)
    await reader.read(OFFSETS[:MIN_MISSES_PER_FILE])
    assert reader.region_downloads == 0
    await reader.read(OFFSETS)
    assert len(reader.gets) < 2 * MIN_MISSES_PER_FILE
    # Evicted regions are not prefetched again.
    await reader.mount.files.cache.clear()
    await reader.read(OFFSETS)
    assert reader.region_downloads == REGIONS
    assert reader.mount.files.prefetcher.downloaded_bytes == SIZE


async def test_file_that_would_fill_the_cache_is_not_prefetched(world: Any) -> None:
    reader = await Reader.open(world, cache_size=SIZE)
    await reader.read(OFFSETS)
    assert reader.region_downloads == 0


async def test_budget_limits_prefetching_if_the_data_is_evicted_before_it_is_read(world: Any) -> None:
    reader = await Reader.open(world)
    rounds, reads = 8, 32
    for _ in range(rounds):
        await reader.read(OFFSETS[:reads])
        await reader.mount.release(reader.handle)
        await reader.mount.files.cache.clear()
        reader.handle = await reader.mount.open()
    assert SIZE < reader.mount.files.prefetcher.downloaded_bytes <= SIZE + rounds * reads * PIECE_SIZE


async def test_slow_link_needs_more_misses_for_each_region(world: Any) -> None:
    reader = await Reader.open(world)
    reader.region_seconds = 40
    await reader.read(OFFSETS[:60])
    assert reader.region_downloads == 1
    await reader.read(OFFSETS[60:])
    assert reader.region_downloads == REGIONS


async def test_prefetching_continues_after_one_very_slow_download(world: Any) -> None:
    reader = await Reader.open(world)
    reader.region_seconds = 1000
    await reader.read(OFFSETS[:60])
    assert reader.region_downloads == 1
    reader.region_seconds = 2
    await reader.read(OFFSETS[60:])
    assert reader.region_downloads == REGIONS


async def test_small_files_are_prefetched_only_while_they_are_read(world: Any) -> None:
    mount, size = world.mount(1), 4 * PIECE_SIZE
    objects, gets, burst = mount.files.objects, gets_of(mount), MAX_PREFETCH_BUDGET // size
    slices = [await objects.write(world.node, 0, size, lambda _, length: bytes(length)) for _ in range(2 * burst)]

    async def count_prefetched(*, read: bool) -> int:
        count = 0
        for each in slices:
            gets.clear()
            objects.prefetch(world.node, each)
            await asyncio.gather(*objects._blocks.values())
            count += len(gets)
            if read:
                await objects.read(world.node, each, 0, size)
            objects.cancel_read_ahead(world.node)
        return count

    assert await count_prefetched(read=True) == len(slices)
    assert await count_prefetched(read=False) == burst
    assert await count_prefetched(read=True) > burst


async def test_sequential_reads_are_left_to_read_ahead(world: Any) -> None:
    reader = await Reader.open(world)
    await reader.read(sorted(OFFSETS))
    assert reader.mount.files.prefetcher.downloaded_bytes == 0


async def test_corruption_in_a_region_fails_only_the_reads_that_need_the_corrupt_bytes(world: Any) -> None:
    reader = await Reader.open(world)
    for path in filter(Path.is_file, world.store.rglob("*")):
        path.write_bytes(b"damage" + path.read_bytes()[6:])
    await reader.read([offset for offset in OFFSETS if offset % REGION_SIZE >= PIECE_SIZE])
    assert reader.region_downloads == REGIONS
    with pytest.raises(Corruption):
        await reader.read([0])


async def test_cached_data_is_read_from_the_disk_after_it_has_left_the_page_cache(world: Any) -> None:
    reader = await Reader.open(world)
    await reader.read(OFFSETS)
    descriptor = reader.mount.files.cache.find(reader.ino).descriptor
    os.fsync(descriptor)
    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
    reader.gets.clear()
    await reader.read(OFFSETS)
    assert not reader.gets


async def test_stalled_downloads_delay_no_read_and_end_when_the_file_is_closed(world: Any) -> None:
    reader = await Reader.open(world)
    reader.allow_regions.clear()
    await reader.read(OFFSETS)
    assert reader.waiting == MAX_CONCURRENT_DOWNLOADS
    await reader.mount.release(reader.handle)
    await until(lambda: not reader.waiting)


@pytest.mark.parametrize("through_other_mount", [False, True])
async def test_write_during_a_download_stays_visible_and_ends_prefetching(
    world: Any, through_other_mount: bool
) -> None:
    reader = await Reader.open(world)
    reader.allow_regions.clear()
    await reader.read(OFFSETS[:50])
    for offset in OFFSETS[50:70]:
        await (reader.writer if through_other_mount else reader.mount).write(b"new", offset, os.O_DSYNC)
        reader.data[offset : offset + 3] = b"new"
    reader.allow_regions.set()
    await reader.read(OFFSETS)
    assert reader.region_downloads == MAX_CONCURRENT_DOWNLOADS
