"""Copy the frequently read parts of a file into the disk cache while an application reads it in random order.

Downloading a few MiB takes about as long as a few small downloads, because latency dominates the cost of a request.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from typing import Final

from curve_storage.errors import CurveError
from curve_storage.fs.client.cache.disk_cache import DiskCache
from curve_storage.fs.client.data.reader import ContentReader
from curve_storage.fs.protocol.model import OBJECT_SIZE, Inode
from curve_storage.units import KiB

REGION_SIZE: Final = OBJECT_SIZE
"""The size in bytes of the aligned parts in which a file is prefetched."""
MIN_MISSES_PER_FILE: Final = 16
"""The cache misses after which prefetching starts. Reading only the header and the index of a file causes fewer."""
MIN_MISSES_PER_REGION: Final = 2
MAX_DOWNLOADS: Final = 2
"""The number of regions that one mount prefetches at a time."""
_MAX_READ_SIZE: Final = 128 * KiB
"""Reads of more bytes than this are efficient enough without prefetching."""


class _FileHistory:
    """The cache misses in one version of an open file."""

    def __init__(self, version: int) -> None:
        self.version = version
        self.misses = 0
        self.misses_by_region: Counter[int] = Counter()
        self.prefetched_regions: set[int] = set()


class RandomReadPrefetcher:
    """Downloads whole regions of a mount's files in the background. Reads never wait for these downloads.

    Each region is attempted at most once while its file is open. Prefetching stops when the file changes, because a
    change can invalidate its cached data. Files that are larger than half of the cache are not prefetched.

    Attributes:
        downloaded_bytes: The total size of the regions that were downloaded.
    """

    def __init__(self, cache: DiskCache) -> None:
        self.downloaded_bytes = 0
        self._cache = cache
        self._files: dict[int, _FileHistory] = {}
        self._downloads: dict[asyncio.Task[None], int] = {}
        """The inode number for each running download."""

    def on_miss(self, content: ContentReader, inode: Inode, offset: int, size: int) -> None:
        """Record a read that missed the cache, and start to download its region if more reads are likely there."""
        if size > _MAX_READ_SIZE or content.is_sequential:
            return
        history = self._files.get(inode.ino)
        if history is None:
            history = self._files[inode.ino] = _FileHistory(inode.version)
        history.misses += 1
        if history.version != inode.version or history.misses < MIN_MISSES_PER_FILE or not self._fits(inode):
            return
        region = offset // REGION_SIZE
        history.misses_by_region[region] += 1
        if (
            history.misses_by_region[region] >= MIN_MISSES_PER_REGION
            and region not in history.prefetched_regions
            and len(self._downloads) < MAX_DOWNLOADS
        ):
            history.prefetched_regions.add(region)
            task = asyncio.create_task(self._download(content, inode, region * REGION_SIZE))
            self._downloads[task] = inode.ino
            task.add_done_callback(self._downloads.pop)

    def _fits(self, inode: Inode) -> bool:
        try:
            return inode.size <= self._cache.capacity() // 2
        except OSError:
            return False

    async def _download(self, content: ContentReader, inode: Inode, offset: int) -> None:
        # An application that needs this data gets the error from its own read.
        with suppress(OSError, CurveError):
            data = await content.read_range(offset, REGION_SIZE)
            self.downloaded_bytes += len(data)
            # If the version changed during the read, the data may be a mixture of both versions.
            if content.update_inode(None).version == inode.version:
                self._cache.fill(inode, offset, data)

    def forget(self, ino: int) -> None:
        """Cancel the downloads of a file that is no longer open, and drop its history."""
        if self._files.pop(ino, None) is not None:
            for task, task_ino in self._downloads.items():
                if task_ino == ino:
                    task.cancel()

    def stop(self) -> None:
        """Cancel all downloads."""
        for task in self._downloads:
            task.cancel()
