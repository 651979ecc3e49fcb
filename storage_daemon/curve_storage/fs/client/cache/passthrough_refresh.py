"""Keep a cached file up to date while the kernel reads it directly through FUSE passthrough.

The kernel cannot switch to another backing file, so the file is updated in place.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from curve_storage.fs.client.cache.cached_file import CachedFile, Stamp, down, up
from curve_storage.fs.client.cache.disk_cache import Cache
from curve_storage.fs.client.data.extents import Extents
from curve_storage.fs.client.data.reader import Content
from curve_storage.fs.protocol.model import BLOCK


class Mirror:
    """Updates one pinned cache file. Once `ended` is set, the file belongs to the cache again and is left alone."""

    def __init__(self, cache: Cache, file: CachedFile) -> None:
        self.ended = False
        self._cache = cache
        self._file = file
        self._following = asyncio.Lock()

    async def follow(self, content: Content) -> None:
        """Update the file until it is at least as new as the inode that `content` knows.

        Raises OSError or CurveError. The file may then contain parts of newer versions, and the next call continues.
        """
        wanted = (await content.known()).version
        if self._file.stamp.version < wanted:
            async with self._following:
                while self._file.stamp.version < wanted and not self.ended:
                    await self._copy(content, Stamp.of(content.learn(None)))

    async def _copy(self, content: Content, stamp: Stamp) -> None:
        """Copy the changed ranges in ascending order, so that a reader at the end never sees a gap of zeros."""
        file = self._file

        async def change(size: int, work: Callable[[], object]) -> None:
            if not self.ended:
                await self._cache.change(content.node, file, size, work)

        cut = stamp.cuts != file.stamp.cuts
        ranges = await content.written_after(0 if cut else file.stamp.records)
        await change(0, partial(file.cut, stamp.size))
        if cut:
            ranges += await asyncio.to_thread(file.extents)
        pieces: Extents[None] = Extents()
        for start, end in ranges:
            pieces.cover(down(start), up(end), None)
        for start, end in pieces.runs():
            for at in range(start, min(end, stamp.size), BLOCK):
                size = min(BLOCK, end - at, stamp.size - at)
                data = await content.read(at, size)
                if len(data) < size or self.ended:
                    # A short read means that the file was truncated meanwhile, so there is a newer version to copy.
                    return
                await change(size, partial(file.put, at, data))
        await change(0, partial(file.become, stamp, exactly=content.learn(None).version == stamp.version))
