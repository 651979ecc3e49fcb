"""Tests for what a checkpoint writes to chunk files, and for the pace at which it syncs them."""

import ctypes
import errno
import os
import random
import threading
from collections.abc import Iterator
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest

from curve_storage.block.chunkserver.disk import writeback
from curve_storage.block.chunkserver.disk.chunk_file import (
    BLOCKS,
    DATA_START,
    FILE_SIZE,
    ChunkFile,
    block_checksums,
)
from curve_storage.units import BLOCK_SIZE
from tests.unit.block.chunkserver.conftest import InlineExecutor

BLOCK = b"x" * BLOCK_SIZE


def new_chunk(directory: Path, number: int = 0) -> ChunkFile:
    path = directory / str(number)
    path.touch()
    os.truncate(path, FILE_SIZE)
    return ChunkFile(path, 1, number)


class PageCache:
    """Stands in for the kernel's writeback, and measures how many data blocks are on their way to the disk."""

    def __init__(self) -> None:
        self.dirty: set[tuple[int, int]] = set()
        self.in_flight: set[tuple[int, int]] = set()
        self.peak_in_flight = 0
        self.synced: list[int] = []

    def write(self, chunk: ChunkFile, block: int, count: int = 1) -> None:
        chunk.write(block * BLOCK_SIZE, BLOCK * count)
        self.dirty |= {(chunk.fd, DATA_START + each * BLOCK_SIZE) for each in range(block, block + count)}

    def sync_file_range(self, descriptor: int, offset: int, length: int, flags: int) -> int:
        end = offset + length if length else FILE_SIZE
        pages = {(fd, at) for fd, at in self.dirty | self.in_flight if fd == descriptor and offset <= at < end}
        self.dirty -= pages
        self.in_flight |= pages
        self.peak_in_flight = max(self.peak_in_flight, len(self.in_flight))
        if flags & 4:
            self.in_flight -= pages
        return 0

    def fdatasync(self, descriptor: int) -> None:
        self.sync_file_range(descriptor, 0, 0, 7)
        self.synced.append(descriptor)


@pytest.fixture
def cache(monkeypatch: pytest.MonkeyPatch) -> PageCache:
    made = PageCache()
    monkeypatch.setattr(writeback, "_libc", made)
    monkeypatch.setattr(os, "fdatasync", made.fdatasync)
    return made


@pytest.fixture
def threads() -> Iterator[Executor]:
    with ThreadPoolExecutor(writeback.THREADS) as pool:
        yield pool


@pytest.mark.parametrize(("files", "writes"), [(100, 2), (9, 29), (5, 300)])
async def test_scattered_writes_reach_the_disk_in_limited_waves(
    files: int, writes: int, cache: PageCache, tmp_path: Path
) -> None:
    rng = random.Random(1)
    chunks = [new_chunk(tmp_path, number) for number in range(files)]
    for chunk in chunks:
        for block in rng.sample(range(BLOCKS), writes):
            cache.write(chunk, block)
    await writeback.sync_files([chunk.flush() for chunk in chunks], InlineExecutor())
    assert writeback.WAVE_BYTES / 2 <= cache.peak_in_flight * BLOCK_SIZE <= writeback.WAVE_BYTES
    assert sorted(cache.synced) == sorted(chunk.fd for chunk in chunks)


async def test_a_large_write_reaches_the_disk_in_larger_waves(cache: PageCache, tmp_path: Path) -> None:
    chunk = new_chunk(tmp_path)
    cache.write(chunk, 7, 1000)
    await writeback.sync_files([chunk.flush()], InlineExecutor())
    assert cache.peak_in_flight * BLOCK_SIZE == writeback.CONTIGUOUS_WAVE_BYTES
    assert cache.synced == [chunk.fd]


async def test_files_are_synced_concurrently(
    threads: Executor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    together = threading.Barrier(writeback.THREADS, timeout=20)
    monkeypatch.setattr(os, "fdatasync", lambda _: together.wait())
    await writeback.sync_files([new_chunk(tmp_path, number).flush() for number in range(writeback.THREADS)], threads)


@pytest.mark.parametrize("position", range(9))
async def test_a_failed_sync_of_any_file_is_raised(
    position: int, threads: Executor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    chunks = [new_chunk(tmp_path, number) for number in range(9)]
    chunks[4].write(0, BLOCK * 100)

    def sync(descriptor: int) -> None:
        if descriptor == chunks[position].fd:
            raise OSError(errno.EIO, "lost")

    monkeypatch.setattr(os, "fdatasync", sync)
    with pytest.raises(OSError, match="lost"):
        await writeback.sync_files([chunk.flush() for chunk in chunks], threads)


@pytest.mark.parametrize("blocks", [1, 100])
@pytest.mark.parametrize(("code", "told"), [(errno.EIO, True), (errno.ENOSPC, True), (errno.ENOSYS, False)])
async def test_writeback_error_is_raised_because_fsync_would_miss_it(
    code: int, told: bool, blocks: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def failing(*_: int) -> int:
        ctypes.set_errno(code)
        return -1

    chunk = new_chunk(tmp_path)
    chunk.write(0, BLOCK * blocks)
    monkeypatch.setattr(writeback, "_libc", SimpleNamespace(sync_file_range=failing))
    with pytest.raises(OSError, match=os.strerror(code)) if told else nullcontext():
        await writeback.sync_files([chunk.flush()], InlineExecutor())


@pytest.mark.parametrize("flags", [writeback._START, writeback._START_AND_WAIT])
def test_kernel_accepts_sync_file_range_call(flags: int, tmp_path: Path) -> None:
    chunk = new_chunk(tmp_path)
    chunk.write(0, BLOCK)
    assert writeback._libc.sync_file_range(chunk.fd, 0, 0, flags) == 0


def test_flush_after_an_overwrite_writes_one_page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    chunk = new_chunk(tmp_path)
    chunk.write(2500 * BLOCK_SIZE, BLOCK)
    chunk.flush()
    chunk.write(2500 * BLOCK_SIZE, b"y" * BLOCK_SIZE)
    written = []
    monkeypatch.setattr(os, "pwritev", lambda _, data, at: written.append((at, len(data[0]))) or len(data[0]))
    chunk.flush()
    assert written == [(3 * BLOCK_SIZE, BLOCK_SIZE)]


def test_flush_leaves_the_head_in_the_file_current_after_every_kind_of_change(tmp_path: Path) -> None:
    rng = random.Random(2)
    chunk = new_chunk(tmp_path)
    changes = [
        lambda block, count: chunk.write(block * BLOCK_SIZE, rng.randbytes(count * BLOCK_SIZE)),
        lambda block, count: chunk.set_checksums(block * BLOCK_SIZE, block_checksums(BLOCK * count)),
        lambda block, count: chunk.discard(block * BLOCK_SIZE, count * BLOCK_SIZE),
        lambda block, count: chunk.mark_bad(range(block, block + count)),
        lambda block, count: setattr(chunk, "sn", block),
    ]
    for step in range(1000):
        # The blocks lie around the boundaries between the pages of the table.
        rng.choice(changes)(rng.choice((1024, 2048, 3072)) - rng.randrange(4), rng.randint(1, 3))
        if step % 100 == 99:
            chunk.mark_all_bad()
        if rng.random() < 0.7:
            chunk.flush()
            assert not chunk.head_on_disk_differs()
