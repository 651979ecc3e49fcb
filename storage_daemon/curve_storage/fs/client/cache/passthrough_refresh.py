"""A cached file that the kernel reads by itself cannot be exchanged for another: it is changed in place instead."""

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
    """file: pinned in the cache. ended: not any more; it is the cache's own again, and left as it is."""

    def __init__(self, cache: Cache, file: CachedFile) -> None:
        self.ended = False
        self._cache = cache
        self._file = file
        self._following = asyncio.Lock()

    async def follow(self, content: Content) -> None:
        """When it returns the file is no older than what `content` knew. Raises OSError, CurveError; it may have parts
        of newer versions then, and the next call goes on."""
        wanted = (await content.known()).version
        if self._file.stamp.version < wanted:
            async with self._following:
                while self._file.stamp.version < wanted and not self.ended:
                    await self._copy(content, Stamp.of(content.learn(None)))

    async def _copy(self, content: Content, stamp: Stamp) -> None:
        """In rising order, so that who reads at the end never sees zeros in the place of what is still to come."""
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
                    return  # fewer: it was cut meanwhile, and there is a newer version to go for
                await change(size, partial(file.put, at, data))
        await change(0, partial(file.become, stamp, exactly=content.learn(None).version == stamp.version))
