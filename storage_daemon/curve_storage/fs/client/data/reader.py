"""Read the committed content of a file, using slices from the metaserver and data from the object store."""

from __future__ import annotations

import asyncio
import errno
from collections import OrderedDict
from typing import Final

from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.errors import Corruption, NotFound
from curve_storage.fs.client.data.extents import Extents
from curve_storage.fs.client.data.object_io import RecordObjects
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.protocol.model import BLOCK, CHUNK, LARGEST, Inode, Record
from curve_storage.fs.protocol.requests import GetInode, GetRecords, NextChunk

_CHUNKS: Final = 256
"""The maximum number of chunks whose slices are cached for one file."""
_AT_ONCE: Final = 16
"""The maximum number of slices that one read fetches concurrently."""
_AHEAD: Final = 4 * BLOCK
"""The read-ahead limit in bytes. Below it, the window is four times what has been read sequentially."""


class _Chunk:
    """The cached slices of one chunk, up to the sequence number `after`.

    They are complete as of `version`, and become invalid when the inode's `truncations` counter changes.
    """

    def __init__(self) -> None:
        self.extents: Extents[Record] = Extents()
        self.after = 0
        self.cuts = self.version = -1
        self.loading = asyncio.Lock()


class Content:
    """Reads the committed content of one file.

    Attributes:
        inode: The newest known inode. No read returns content older than this.
    """

    def __init__(self, node: int, partitions: MetadataClient, objects: RecordObjects) -> None:
        self.node = node
        self.inode: Inode | None = None
        self._partitions = partitions
        self._objects = objects
        self._chunks: OrderedDict[int, _Chunk] = OrderedDict()
        self._next = self._in_a_row = 0

    def learn(self, inode: Inode | None) -> Inode:
        """Adopt `inode` if it is newer than the known one, and return the newest."""
        if inode is not None and (self.inode is None or inode.change > self.inode.change):
            self.inode = inode
        assert self.inode is not None
        return self.inode

    async def refresh(self) -> Inode:
        """Fetch the inode from the metadata client and return the newest known copy."""
        return self.learn((await self._partitions.ask(self.node, GetInode(self.node))).inode)

    async def known(self) -> Inode:
        """Return the known inode, fetching it if there is none yet."""
        return self.inode or await self.refresh()

    async def read(self, offset: int, size: int) -> bytearray:
        """Read up to `size` bytes, fewer at the end of the file. Raises Corruption for a corrupt or missing object."""
        # The kernel's read requests may arrive out of order, so nearby offsets count as sequential too.
        goes_on = abs(offset - self._next) <= size
        self._next, self._in_a_row = offset + size, self._in_a_row + size if goes_on else size
        ahead = min(_AHEAD, 4 * self._in_a_row) if self._in_a_row > size else 0
        while True:
            before = await self.known()
            try:
                return await self._read(offset, min(offset + size, before.size), ahead)
            # The cached slice may have been overwritten and its object garbage collected since.
            except NotFound as error:
                missing = error
            if (await self.refresh()).version == before.version:
                raise Corruption(
                    "cannot read a file because one of its objects is missing from the object store",
                    where=missing.where,
                    todo="Restore the object from a backup; `curve fs fsck` lists the affected files",
                ) from missing

    async def _read(self, start: int, end: int, ahead: int) -> bytearray:
        if start >= end:
            return bytearray()
        parts = []
        for number in range(start // CHUNK, (end - 1) // CHUNK + 1):
            parts += [part for part in (await self._chunk(number)).within(start, end) if not part[2].is_hole]
        # The file may have been truncated while its slices were loading.
        data = bytearray(max(0, min(end, self.learn(None).size) - start))

        async def fetch(low: int, high: int, record: Record) -> None:
            if low < (high := min(high, start + len(data))):
                data[low - start : high - start] = await self._objects.read(self.node, record, low, high)

        if ahead:
            for number in range(start // CHUNK, (end + ahead - 1) // CHUNK + 1):
                if number * CHUNK < self.learn(None).size:
                    for low, high, record in (await self._chunk(number)).within(start, end + ahead)[:_AT_ONCE]:
                        self._objects.fetch_ahead(self.node, record, low, high, needed=low < end)

        if len(parts) == 1:
            await fetch(*parts.pop())
        for first in range(0, len(parts), _AT_ONCE):
            await gather_or_cancel(fetch(*part) for part in parts[first : first + _AT_ONCE])
        return data

    async def _chunk(self, number: int) -> Extents[Record]:
        """Return the visible slices of a chunk, loading those that were added since the last call."""
        wanted = self.learn(None).version
        chunk = self._chunks[number] = self._chunks.get(number) or _Chunk()
        self._chunks.move_to_end(number)
        if len(self._chunks) > _CHUNKS:
            self._chunks.popitem(last=False)
        async with chunk.loading:
            while chunk.version < wanted:
                reply = await self._partitions.ask(self.node, GetRecords(self.node, number, chunk.after))
                assert reply.inode is not None
                self.learn(reply.inode)
                stale, chunk.cuts = chunk.after and chunk.cuts != reply.inode.cuts, reply.inode.cuts
                chunk.version = -1
                if stale:
                    chunk.extents, chunk.after = Extents(), 0
                    continue
                for order, record in reply.records:
                    chunk.extents.cover(record.offset, record.end, record)
                    chunk.after = order
                if not reply.has_more:
                    chunk.version = reply.inode.version
            return chunk.extents

    async def written_after(self, order: int) -> list[tuple[int, int]]:
        """Return the (start, end) ranges of all slices whose sequence number is greater than `seq`."""
        found: list[tuple[int, int]] = []
        number = 0
        while True:
            reply = await self._partitions.ask(self.node, NextChunk(self.node, number), expected=(errno.ENXIO,))
            if reply.errno:
                return found
            number, after, more = reply.chunk, order, True
            while more:
                page = await self._partitions.ask(self.node, GetRecords(self.node, number, after))
                self.learn(page.inode)
                found += [(record.offset, record.end) for _, record in page.records]
                after, more = page.records[-1][0] if page.records else after, page.has_more
            number += 1

    async def next_data(self, offset: int) -> int:
        """Return the first offset at or after `offset` that is not in a hole, or MAX_INT64 if there is none."""
        while True:
            number = offset // CHUNK
            for start, _, record in (await self._chunk(number)).within(offset, LARGEST):
                if not record.is_hole:
                    return start
            reply = await self._partitions.ask(self.node, NextChunk(self.node, number + 1), expected=(errno.ENXIO,))
            if reply.errno:
                return LARGEST
            offset = reply.chunk * CHUNK

    async def next_hole(self, offset: int) -> int:
        """Return the first offset at or after `offset` that has no data."""
        while True:
            number = offset // CHUNK
            for start, end, record in (await self._chunk(number)).within(offset, LARGEST):
                if start > offset or record.is_hole:
                    break
                offset = end
            if offset < (number + 1) * CHUNK:
                return offset
