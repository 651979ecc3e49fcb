"""Keep a cached file up to date while the kernel reads it directly through FUSE passthrough.

The kernel cannot switch to another backing file, so the file is updated in place.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from curve_storage.fs.client.cache.cached_file import CachedFile, ContentStamp, align_down, align_up
from curve_storage.fs.client.cache.disk_cache import DiskCache
from curve_storage.fs.client.data.extents import ExtentMap
from curve_storage.fs.client.data.reader import ContentReader
from curve_storage.fs.protocol.model import OBJECT_SIZE


class BackingFileUpdater:
    """Updates, in place, one cached file that the kernel reads directly through FUSE passthrough.

    Set `ended` when passthrough ends. The file then belongs to the cache again and is left alone.
    """

    def __init__(self, cache: DiskCache, file: CachedFile) -> None:
        self.ended = False
        self._cache = cache
        self._file = file
        self._lock = asyncio.Lock()

    async def update(self, content: ContentReader) -> None:
        """Copy changes into the cached file until it is at least as new as the inode that `content` knows.

        Raises OSError or CurveError. The file may then contain parts of newer versions, and the next call continues.
        """
        min_version = (await content.get_inode()).version
        if self._file.stamp.version < min_version:
            async with self._lock:
                while self._file.stamp.version < min_version and not self.ended:
                    await self._copy(content, ContentStamp.of(content.update_inode(None)))

    async def _copy(self, content: ContentReader, stamp: ContentStamp) -> None:
        """Copy the changed ranges in ascending order, so that a reader at the end never sees a gap of zeros."""
        file = self._file

        async def change(size: int, work: Callable[[], object]) -> None:
            if not self.ended:
                await self._cache.modify_pinned(content.ino, file, size, work)

        truncated = stamp.truncations != file.stamp.truncations
        ranges = await content.written_after(0 if truncated else file.stamp.last_slice_seq)
        await change(0, partial(file.truncate, stamp.size))
        if truncated:
            ranges += await asyncio.to_thread(file.extents)
        pieces: ExtentMap[None] = ExtentMap()
        for start, end in ranges:
            pieces.cover(align_down(start), align_up(end), None)
        for start, end in pieces.runs():
            for at in range(start, min(end, stamp.size), OBJECT_SIZE):
                size = min(OBJECT_SIZE, end - at, stamp.size - at)
                data = await content.read(at, size)
                if len(data) < size or self.ended:
                    # A short read means that the file was truncated meanwhile, so there is a newer version to copy.
                    return
                await change(size, partial(file.put, at, data))
        await change(0, partial(file.set_stamp, stamp, exactly=content.update_inode(None).version == stamp.version))
