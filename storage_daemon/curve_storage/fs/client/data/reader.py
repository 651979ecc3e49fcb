"""Read the committed content of a file, using slices from the metaserver and data from the object store."""

from __future__ import annotations

import asyncio
import errno
from collections import OrderedDict
from typing import Final

from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.errors import Corruption, NotFound
from curve_storage.fs.client.data.extents import ExtentMap
from curve_storage.fs.client.data.object_io import SliceStore
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.protocol.model import CHUNK_SIZE, MAX_INT64, OBJECT_SIZE, Inode, Slice
from curve_storage.fs.protocol.requests import GetInode, GetSlices, NextChunk

_MAX_CACHED_CHUNKS: Final = 256
"""The maximum number of chunks whose slices are cached for one file."""
_MAX_CONCURRENT_FETCHES: Final = 16
"""The maximum number of slices that one read fetches concurrently."""
_MAX_READ_AHEAD_BYTES: Final = 4 * OBJECT_SIZE
"""The read-ahead limit in bytes. Below it, the window is four times what has been read sequentially."""


class _ChunkSlices:
    """The cached slices of one chunk, up to the sequence number `after`.

    They are complete as of the inode's `version` and `layout`. They become invalid when `removals` changes, which
    consists of the inode's `truncations` counter and the chunk's own layout.
    """

    def __init__(self) -> None:
        self.extents: ExtentMap[Slice] = ExtentMap()
        self.after = 0
        self.version = self.layout = -1
        self.removals = (-1, -1)
        self.loading = asyncio.Lock()


class ContentReader:
    """Reads the committed content of one file.

    Attributes:
        inode: The newest known inode. No read returns content older than this.
    """

    def __init__(self, ino: int, metadata: MetadataClient, objects: SliceStore) -> None:
        self.ino = ino
        self.inode: Inode | None = None
        self._metadata = metadata
        self._objects = objects
        self._chunks: OrderedDict[int, _ChunkSlices] = OrderedDict()
        self._next = self._sequential_bytes = 0

    def update_inode(self, inode: Inode | None) -> Inode:
        """Adopt `inode` if it is newer than the known one, and return the newest."""
        if inode is not None and (self.inode is None or inode.change > self.inode.change):
            self.inode = inode
        assert self.inode is not None
        return self.inode

    async def refresh(self) -> Inode:
        """Fetch the inode from the metadata client and return the newest known copy."""
        return self.update_inode((await self._metadata.query(self.ino, GetInode(self.ino))).inode)

    async def get_inode(self) -> Inode:
        """Return the known inode, fetching it if there is none yet."""
        return self.inode or await self.refresh()

    async def read(self, offset: int, size: int) -> bytearray:
        """Read up to `size` bytes, fewer at the end of the file. Raises Corruption for a corrupt or missing object."""
        # The kernel's read requests may arrive out of order, so nearby offsets count as sequential too.
        is_sequential = abs(offset - self._next) <= size
        self._next, self._sequential_bytes = offset + size, self._sequential_bytes + size if is_sequential else size
        ahead = min(_MAX_READ_AHEAD_BYTES, 4 * self._sequential_bytes) if self._sequential_bytes > size else 0
        while True:
            before = await self.get_inode()
            try:
                return await self._read(offset, min(offset + size, before.size), ahead)
            # The cached slice may have been overwritten or compacted, and its object garbage collected since.
            except NotFound as error:
                missing = error
            after = await self.refresh()
            if (after.version, after.layout) == (before.version, before.layout):
                raise Corruption(
                    "cannot read a file because one of its objects is missing from the object store",
                    where=missing.where,
                    todo="Restore the object from a backup; `curve fs fsck` lists the affected files",
                ) from missing

    async def _read(self, start: int, end: int, ahead: int) -> bytearray:
        if start >= end:
            return bytearray()
        parts = []
        for chunk_index in range(start // CHUNK_SIZE, (end - 1) // CHUNK_SIZE + 1):
            parts += [part for part in (await self._load_chunk(chunk_index)).within(start, end) if not part[2].is_hole]
        # The file may have been truncated while its slices were loading.
        data = bytearray(max(0, min(end, self.update_inode(None).size) - start))

        async def fetch(low: int, high: int, file_slice: Slice) -> None:
            if low < (high := min(high, start + len(data))):
                data[low - start : high - start] = await self._objects.read(self.ino, file_slice, low, high)

        if ahead:
            for chunk_index in range(start // CHUNK_SIZE, (end + ahead - 1) // CHUNK_SIZE + 1):
                if chunk_index * CHUNK_SIZE < self.update_inode(None).size:
                    for low, high, file_slice in (await self._load_chunk(chunk_index)).within(start, end + ahead)[
                        :_MAX_CONCURRENT_FETCHES
                    ]:
                        self._objects.read_ahead(self.ino, file_slice, low, high, needed=low < end)

        if len(parts) == 1:
            await fetch(*parts.pop())
        for first in range(0, len(parts), _MAX_CONCURRENT_FETCHES):
            await gather_or_cancel(fetch(*part) for part in parts[first : first + _MAX_CONCURRENT_FETCHES])
        return data

    async def _load_chunk(self, chunk_index: int) -> ExtentMap[Slice]:
        """Return the visible slices of a chunk, loading those that were added since the last call."""
        known = self.update_inode(None)
        chunk = self._chunks[chunk_index] = self._chunks.get(chunk_index) or _ChunkSlices()
        self._chunks.move_to_end(chunk_index)
        if len(self._chunks) > _MAX_CACHED_CHUNKS:
            self._chunks.popitem(last=False)
        async with chunk.loading:
            while chunk.version < known.version or chunk.layout < known.layout:
                reply = await self._metadata.query(self.ino, GetSlices(self.ino, chunk_index, chunk.after))
                assert reply.inode is not None
                self.update_inode(reply.inode)
                removals = (reply.inode.truncations, reply.layout)
                stale = chunk.after > 0 and chunk.removals != removals
                chunk.removals, chunk.version = removals, -1
                if stale:
                    chunk.extents, chunk.after = ExtentMap(), 0
                    continue
                for seq, file_slice in reply.slices:
                    chunk.extents.cover(file_slice.offset, file_slice.end, file_slice)
                    chunk.after = seq
                if not reply.has_more:
                    chunk.version, chunk.layout = reply.inode.version, reply.inode.layout
            return chunk.extents

    async def written_after(self, seq: int) -> list[tuple[int, int]]:
        """Return the (start, end) byte ranges that were written after the slice with sequence number `seq`."""
        found: list[tuple[int, int]] = []
        chunk_index = 0
        while True:
            reply = await self._metadata.query(self.ino, NextChunk(self.ino, chunk_index), expected=(errno.ENXIO,))
            if reply.errno:
                return found
            chunk_index, after, more = reply.chunk, seq, True
            while more:
                page = await self._metadata.query(self.ino, GetSlices(self.ino, chunk_index, after))
                self.update_inode(page.inode)
                found += [(file_slice.offset, file_slice.end) for _, file_slice in page.slices]
                after, more = page.slices[-1][0] if page.slices else after, page.has_more
            chunk_index += 1

    async def next_data(self, offset: int) -> int:
        """Return the first offset at or after `offset` that is not in a hole, or MAX_INT64 if there is none."""
        while True:
            chunk_index = offset // CHUNK_SIZE
            for start, _, file_slice in (await self._load_chunk(chunk_index)).within(offset, MAX_INT64):
                if not file_slice.is_hole:
                    return start
            reply = await self._metadata.query(self.ino, NextChunk(self.ino, chunk_index + 1), expected=(errno.ENXIO,))
            if reply.errno:
                return MAX_INT64
            offset = reply.chunk * CHUNK_SIZE

    async def next_hole(self, offset: int) -> int:
        """Return the first offset at or after `offset` that has no data."""
        while True:
            chunk_index = offset // CHUNK_SIZE
            for start, end, file_slice in (await self._load_chunk(chunk_index)).within(offset, MAX_INT64):
                if start > offset or file_slice.is_hole:
                    break
                offset = end
            if offset < (chunk_index + 1) * CHUNK_SIZE:
                return offset
