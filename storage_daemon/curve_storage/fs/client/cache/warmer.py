"""Serve the requests of `curve fs warmup` in a data process. `protocol.warmup` describes them.

A request covers one range of a file. The action "fetch" copies that range into the cache on the node's disk, and
"check" only counts how much of it is there.
"""

import asyncio
import errno
import os

import msgspec

from curve_storage.aio import eager
from curve_storage.fs.client.cache.cache_directory import MAX_FILES
from curve_storage.fs.client.cache.disk_cache import DiskCache
from curve_storage.fs.client.data.object_io import SliceStore
from curve_storage.fs.client.data.reader import ContentReader
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.protocol.model import INLINE_LIMIT, Inode
from curve_storage.fs.protocol.warmup import MAX_CONCURRENT_REQUESTS, RANGE_BYTES, CacheStatus, decode_request


class CacheWarmer:
    """Copies ranges of files into the disk cache of one mount.

    The limit on concurrent requests bounds the memory that warm-ups use, and how long other work waits for the cache's
    thread.
    """

    def __init__(self, cache: DiskCache, metadata: MetadataClient, objects: SliceStore) -> None:
        self._cache = cache
        self._metadata = metadata
        self._objects = objects
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_REQUESTS)

    async def serve(self, ino: int, name: bytes) -> bytes:
        """Cache or inspect a range of a file for `curve fs warmup`, and return the range's cache status as JSON.

        The request arrives as a read of a virtual extended attribute, whose `name` has the action and the offset.

        Raises:
            OSError: EINVAL for a malformed name, ENOSPC if the data does not fit, or an error of the node's disk.
            CurveError: The file cannot be read.
        """
        action, start = decode_request(name)
        # To save time, a request starts without an asyncio task. This one is slow anyway, so give it a task now.
        await eager.ensure_task()
        async with self._slots:
            # A new reader does not read ahead, so it cannot displace what was read ahead for applications.
            content = ContentReader(ino, self._metadata, self._objects)
            inode = await content.refresh()
            capacity = self._cache.files.capacity()
            # The size is reported as 0 for anything that the cache does not store, such as a file that fits inline.
            size = inode.size if inode.is_file and inode.size > INLINE_LIMIT else 0
            end = min(start + RANGE_BYTES[action], size)
            cached = 0
            if start < end:
                if action == "fetch":
                    if size > capacity:
                        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
                    await self._fetch(content, inode, start, end)
                cached = await self._cache.count_cached(inode, start, end)
        # The cache's periodic eviction keeps room for one new file, so only MAX_FILES - 1 files stay cached.
        return msgspec.json.encode(CacheStatus(ino, inode.version, size, cached, capacity, MAX_FILES - 1))

    async def _fetch(self, content: ContentReader, inode: Inode, start: int, end: int) -> None:
        # Reading verifies the checksums, so data that a power loss has damaged is fetched again.
        if await self._cache.read(inode, start, end) is None:
            data = await content.read(start, end - start)
            # If the version changed during the read, the data may be a mixture of both versions.
            if content.known_inode().version == inode.version:
                await self._cache.fill_and_wait(inode, start, data)
