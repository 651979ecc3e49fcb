"""Copy the frequently read parts of a file into the disk cache while an application reads it in random order.

On a fast link, downloading a few MiB takes as long as a few small downloads, because latency dominates their cost.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from contextlib import suppress
from typing import Final

from curve_storage.clock import Clock
from curve_storage.errors import CurveError
from curve_storage.fs.client.cache.disk_cache import DiskCache
from curve_storage.fs.client.data.reader import ContentReader
from curve_storage.fs.protocol.model import OBJECT_SIZE, PIECE_SIZE, Inode
from curve_storage.units import KiB, MiB

REGION_SIZE: Final = OBJECT_SIZE
"""The size in bytes of the aligned parts in which a file is prefetched."""
MIN_MISSES_PER_FILE: Final = 16
"""The cache misses after which prefetching starts. Reading only the header and the index of a file causes fewer."""
MIN_MISSES_PER_REGION: Final = 2
_SUFFICIENT_MISSES: Final = REGION_SIZE // PIECE_SIZE // 2
"""The number of cache misses after which a region is worth prefetching, regardless of the measured download times.

These misses have already downloaded half as many bytes as the region has.
"""
MAX_CONCURRENT_DOWNLOADS: Final = 2
"""The number of regions that one mount prefetches at a time."""
_MAX_TRACKED_REGIONS: Final = 1024
_MAX_READ_SIZE: Final = 128 * KiB
"""Reads of more bytes than this are efficient enough without prefetching."""
_MAX_BUDGET: Final = 256 * MiB
"""The most bytes that can be prefetched in one burst."""


class _FileHistory:
    """The cache misses in one version of an open file, and the seconds that its fastest downloads took."""

    def __init__(self, version: int) -> None:
        self.version = version
        self.misses = 0
        self.misses_by_region: Counter[int] = Counter()
        self.attempted_regions: set[int] = set()
        self.fastest_miss = self.fastest_region = math.inf

    def is_worth_downloading(self, region: int) -> bool:
        """Return whether the misses in a region have cost at least half of the time that its download would take."""
        misses = self.misses_by_region[region]
        if misses < MIN_MISSES_PER_REGION or region in self.attempted_regions:
            return False
        if misses >= _SUFFICIENT_MISSES or math.isinf(self.fastest_region):
            return True
        return misses * self.fastest_miss >= self.fastest_region / 2


class RandomReadPrefetcher:
    """Downloads whole regions of a mount's files in the background. Reads never wait for these downloads.

    Each region is attempted at most once while its file is open. Prefetching stops when the file changes, because a
    change can invalidate its cached data. Files that are larger than half of the cache are not prefetched.

    Prefetched data may be evicted before it is read. A budget limits this waste: each read of the mount earns
    PIECE_SIZE bytes, which is the least that a cache miss downloads.

    Attributes:
        downloaded_bytes: The total size of the regions that were downloaded.
    """

    def __init__(self, cache: DiskCache, clock: Clock) -> None:
        self.downloaded_bytes = 0
        self._cache = cache
        self._clock = clock
        self._budget = _MAX_BUDGET
        self._credited_reads = 0
        self._files: dict[int, _FileHistory] = {}
        self._downloads: dict[asyncio.Task[None], int] = {}
        """The inode number for each running download."""

    def on_miss(self, content: ContentReader, inode: Inode, offset: int, size: int, started: float) -> None:
        """Record a random read that missed the cache, and start to download its region if more reads are likely.

        `started` is the monotonic time at which the read began. Call this when it has finished.
        """
        if size > _MAX_READ_SIZE:
            return
        history = self._files.get(inode.ino)
        if history is None:
            history = self._files[inode.ino] = _FileHistory(inode.version)
        history.misses += 1
        history.fastest_miss = min(history.fastest_miss, self._clock.monotonic() - started)
        if history.version != inode.version or history.misses < MIN_MISSES_PER_FILE:
            return
        region = offset // REGION_SIZE
        if len(history.misses_by_region) >= _MAX_TRACKED_REGIONS:
            history.misses_by_region.clear()
        history.misses_by_region[region] += 1
        if (
            history.is_worth_downloading(region)
            and len(self._downloads) < MAX_CONCURRENT_DOWNLOADS
            and self._take_budget(inode)
        ):
            history.attempted_regions.add(region)
            task = asyncio.create_task(self._download(content, inode, region * REGION_SIZE, history))
            self._downloads[task] = inode.ino
            task.add_done_callback(self._downloads.pop)

    def _take_budget(self, inode: Inode) -> bool:
        """Charge one region to the budget. Return False instead if it is exhausted or the file is too large."""
        try:
            half_of_cache = self._cache.capacity() // 2
        except OSError:
            return False
        reads = self._cache.hits + self._cache.misses
        self._budget = min(self._budget + (reads - self._credited_reads) * PIECE_SIZE, _MAX_BUDGET, half_of_cache)
        self._credited_reads = reads
        if inode.size > half_of_cache or self._budget < REGION_SIZE:
            return False
        self._budget -= REGION_SIZE
        return True

    async def _download(self, content: ContentReader, inode: Inode, offset: int, history: _FileHistory) -> None:
        # An application that needs this data gets the error from its own read.
        with suppress(OSError, CurveError):
            started = self._clock.monotonic()
            data = await content.read_range(offset, REGION_SIZE)
            if len(data) == REGION_SIZE:
                history.fastest_region = min(history.fastest_region, self._clock.monotonic() - started)
            self.downloaded_bytes += len(data)
            # If the version changed during the read, the data may be a mixture of both versions.
            if content.update_inode(None).version == inode.version:
                self._cache.fill(inode, offset, data)

    def on_closed(self, ino: int) -> None:
        """Cancel the downloads of a file that is no longer open, and drop its history."""
        if self._files.pop(ino, None) is not None:
            for task, task_ino in self._downloads.items():
                if task_ino == ino:
                    task.cancel()

    def stop(self) -> None:
        """Cancel all downloads."""
        for task in self._downloads:
            task.cancel()
