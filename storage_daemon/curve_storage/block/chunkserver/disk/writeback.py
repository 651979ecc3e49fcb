"""Sync many chunk files without delaying the write-ahead log (WAL).

A plain sync submits all dirty pages of a file at once, and the WAL's next write then queues behind thousands of them.
Syncing one file after another has the opposite fault if each has few dirty pages: the disk gets one request at a time.

This module writes the pages back in *waves* of about WAVE_BYTES, and waits for each wave before it starts the next. A
wave may be a part of one file, or all the dirty pages of many. Up to THREADS threads do that for different files. Their
syncs overlap, so the kernel can combine the journal commits and the flushes of the disk's cache.

The waves only control the pace. Every file ends with an fdatasync of its own, which alone makes it durable.
"""

import asyncio
import ctypes
import errno
import os
from collections.abc import Iterator, Sequence
from concurrent.futures import Executor
from typing import NamedTuple

from curve_storage.aio.tasks import gather_all
from curve_storage.block.chunkserver.disk.chunk_file import DATA_START, REGION_SIZE, FileHandle, UnsyncedFile
from curve_storage.units import BLOCK_SIZE, KiB, MiB

THREADS = 4
WAVE_BYTES = 128 * KiB
"""The scattered dirty bytes that one thread has in flight. A region is never split, and can have twice as many."""
CONTIGUOUS_WAVE_BYTES = MiB
"""The same for regions that are completely dirty, which reach the disk as a few large requests.

With smaller waves, the waits between them would limit the rate of large overwrites.
"""
_WAVE_BLOCKS = WAVE_BYTES // BLOCK_SIZE
_REGION_BLOCKS = REGION_SIZE // BLOCK_SIZE
_FULL_REGION_WEIGHT = _WAVE_BLOCKS * REGION_SIZE // CONTIGUOUS_WAVE_BYTES
"""The number of scattered blocks that a completely dirty region counts as."""
_HEAD_BLOCKS = 2
"""The usual number of dirty pages in the head of a file with few changes: the header and one page of checksums."""
_TO_THE_END = 0
"""The length with which `sync_file_range` covers the rest of the file."""
_START = 2  # SYNC_FILE_RANGE_WRITE
_START_AND_WAIT = 1 | 2 | 4  # SYNC_FILE_RANGE_WAIT_BEFORE, _WRITE, _WAIT_AFTER

_UNSUPPORTED_ERRNOS = (errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP, errno.EPERM, errno.ESPIPE)
"""Errors that mean the kernel, a sandbox or the file system lacks sync_file_range. The sync then does all the work."""

_libc = ctypes.CDLL(None, use_errno=True)
_libc.sync_file_range.argtypes = [ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint]


class _Range(NamedTuple):
    offset: int
    length: int


async def sync_files(files: Sequence[UnsyncedFile], threads: Executor) -> None:
    """Make the files durable. No thread uses them any more when this returns or raises.

    Raises:
        OSError: A write or a sync failed. The kernel reports each failure only once, so a retry would wrongly succeed.
    """
    loop = asyncio.get_running_loop()
    shares = [files[first::THREADS] for first in range(min(THREADS, len(files)))]
    await gather_all([loop.run_in_executor(threads, _sync_in_waves, share) for share in shares])


def _sync_in_waves(files: Sequence[UnsyncedFile]) -> None:
    wave: list[FileHandle] = []
    wave_blocks = 0
    for file in files:
        blocks = _HEAD_BLOCKS + sum(file.dirty_blocks)
        if wave_blocks + blocks > _WAVE_BLOCKS:
            _sync_together(wave)
            wave = []
            wave_blocks = 0
        if blocks > _WAVE_BLOCKS:
            _sync_in_parts(file)
        else:
            wave.append(file.handle)
            wave_blocks += blocks
    _sync_together(wave)


def _sync_together(handles: Sequence[FileHandle]) -> None:
    """Sync files whose dirty pages fit into one wave."""
    for handle in handles:
        _write_back(handle, _Range(0, _TO_THE_END), _START)
    for handle in handles:
        os.fdatasync(handle.fd)


def _sync_in_parts(file: UnsyncedFile) -> None:
    """Sync a file that needs several waves."""
    for part in _split_into_waves(file.dirty_blocks):
        _write_back(file.handle, part, _START_AND_WAIT)
    os.fdatasync(file.handle.fd)


def _split_into_waves(dirty_blocks: bytes) -> Iterator[_Range]:
    """Divide a file into ranges with one wave each, given the number of dirty blocks in each of its regions."""
    start = 0
    wave_blocks = 0
    for region, count in enumerate(dirty_blocks):
        blocks = _FULL_REGION_WEIGHT if count >= _REGION_BLOCKS else count
        if blocks and wave_blocks and wave_blocks + blocks > _WAVE_BLOCKS:
            end = DATA_START + region * REGION_SIZE
            yield _Range(start, end - start)
            start = end
            wave_blocks = 0
        wave_blocks += blocks
    yield _Range(start, _TO_THE_END)


def _write_back(handle: FileHandle, part: _Range, flags: int) -> None:
    """Write back the dirty pages of a range. Raise OSError on failure, because the sync would not see that error."""
    if _libc.sync_file_range(handle.fd, part.offset, part.length, flags):
        code = ctypes.get_errno()
        if code not in _UNSUPPORTED_ERRNOS:
            raise OSError(code, os.strerror(code))
