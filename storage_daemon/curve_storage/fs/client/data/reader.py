"""Read the committed content of a file, using slices from the metaserver and data from the object store.

The slices of each chunk (64 MiB of the file) are loaded when they are first needed, and cached. Where slices overlap,
the newest one has the content. After a write, only the new slices are fetched. After a truncation or a compaction,
which remove slices, the chunk is loaded again.

A *slice* is a written range of the file, and has a sequence number that grows with each write. Three counters of the
inode say what has happened since slices were cached: `version` grows with every change of the content, `truncations`
when slices are removed, and `layout` when a *compaction* replaces slices with others that have the same content.
Each chunk also has a layout of its own, so that the compaction of one chunk does not reload the others.

Once the inode is known, a read waits for no other mount. It keeps pages locked in the kernel, and another mount's
change may be waiting for those to be dropped. Delegations are recalled earlier, when the inode is fetched.
"""

import asyncio
import errno
from collections import OrderedDict
from typing import Final

from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.errors import Corruption, NotFound
from curve_storage.fs.client.data.extents import ExtentMap
from curve_storage.fs.client.data.object_io import SliceStore
from curve_storage.fs.client.data.sequences import FileSequences, ReadSequence
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.protocol.model import CHUNK_SIZE, MAX_INT64, Inode, Slice
from curve_storage.fs.protocol.requests.attributes import GetInode
from curve_storage.fs.protocol.requests.slices import GetSlices, NextChunk, SlicesReply
from curve_storage.fuse.ops import Buffer

_MAX_CACHED_CHUNKS: Final = 256
"""The maximum number of chunks whose slices are cached for one file."""
_MAX_CONCURRENT_FETCHES: Final = 16
"""The maximum number of slices that one read fetches concurrently."""
_OUTDATED_REPLY_PAUSE_SECONDS: Final = 0.05


_Part = tuple[int, int, Slice]
"""The start and end offsets of a range of a file, and the slice that has its data.

It is a plain tuple, because a named tuple is slow to create in compiled code.
"""


def _join_by_slice(parts: list[_Part]) -> list[_Part]:
    """Return one range for each slice that is stored in objects, which spans all of its parts.

    Small overwrites cut a slice into many parts. Downloading the overwritten bytes too costs less than more requests.
    """
    spans: dict[int, _Part] = {}
    for start, end, file_slice in parts:
        if file_slice.objects is None:
            continue
        # The parts are sorted, so a span reaches from the start of its first part to the end of its last one.
        earlier = spans.get(id(file_slice))
        span_start = start
        if earlier is not None:
            span_start, _, _ = earlier
        spans[id(file_slice)] = (span_start, end, file_slice)
    return list(spans.values())


class _ChunkSlices:
    """The cached slices of one chunk, up to the sequence number `last_seq`.

    Attributes:
        version, layout: The inode's counters as of which the slices are complete.
        removals: The inode's `truncations` and the chunk's own layout. The slices are invalid once either changes.
    """

    def __init__(self) -> None:
        self.extents: ExtentMap[Slice] = ExtentMap()
        self.last_seq = 0
        self.version = self.layout = -1
        self.removals = (-1, -1)
        self.loading = asyncio.Lock()

    def add_page(self, reply: SlicesReply) -> None:
        """Add the page of slices that follows `last_seq`, or start over if slices have been removed in the meantime."""
        assert reply.inode is not None
        removals = (reply.inode.truncations, reply.layout)
        stale = self.last_seq > 0 and self.removals != removals
        self.removals = removals
        # The chunk counts as outdated until its last page has arrived.
        self.version = -1
        if stale:
            self.extents = ExtentMap()
            self.last_seq = 0
            return
        for seq, file_slice in reply.slices:
            self.extents.cover(file_slice.offset, file_slice.end, file_slice)
            self.last_seq = seq
        if not reply.has_more:
            self.version = reply.inode.version
            self.layout = reply.inode.layout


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
        self._sequences = FileSequences()

    def update_inode(self, inode: Inode | None) -> Inode:
        """Adopt `inode` if it is newer than the known one, and return the newest."""
        # `change` counts all changes of an inode, including those of its attributes.
        if inode is not None and (self.inode is None or inode.change > self.inode.change):
            self.inode = inode
        assert self.inode is not None
        return self.inode

    def known_inode(self) -> Inode:
        """Return the newest known inode. It may have changed during any `await`."""
        assert self.inode is not None
        return self.inode

    def preload(self, first_page: SlicesReply) -> None:
        """Cache the first page of the slices of the file's first chunk, so that a read need not fetch it again."""
        if 0 not in self._chunks:
            self._chunks[0] = _ChunkSlices()
            self._chunks[0].add_page(first_page)

    async def refresh(self, *, no_recall: bool = False) -> Inode:
        """Fetch the inode from the metadata client and return the newest known copy. See `GetInode` for `no_recall`."""
        # `uncached` tells the metaserver that the kernel will not cache this reply.
        query = GetInode(self.ino, uncached=True, no_recall=no_recall)
        return self.update_inode((await self._metadata.query(self.ino, query)).inode)

    async def get_inode(self) -> Inode:
        """Return the known inode, fetching it if there is none yet."""
        return self.inode or await self.refresh()

    async def read(self, offset: int, size: int) -> Buffer:
        """Read up to `size` bytes, fewer at the end of the file. Raises Corruption for a corrupt or missing object."""
        sequence = self._sequences.add(offset, size)
        window = self._objects.downloads.on_read(sequence, size)
        while True:
            before = await self.get_inode()
            try:
                return await self._read(offset, min(offset + size, before.size), sequence, window)
            # The cached slice may have been overwritten or compacted, and its object garbage collected since.
            except NotFound as error:
                missing = error
            after = await self.refresh(no_recall=True)
            # If the file has not changed, the object should still exist. Otherwise try again with the new slices.
            if (after.version, after.layout) == (before.version, before.layout):
                raise Corruption(
                    "cannot read a file because one of its objects is missing from the object store",
                    where=missing.where,
                    todo="Restore the object from a backup; `curve fs fsck` lists the affected files",
                ) from missing

    async def _read_ahead(self, sequence: ReadSequence, window: int) -> None:
        """Start to download the `window` bytes that follow a sequence of reads."""
        upcoming = _join_by_slice(await self._parts(sequence.end, sequence.end + window))
        for low, high, file_slice in upcoming[:_MAX_CONCURRENT_FETCHES]:
            # Reads that have joined the sequence while the slices were loading download their own data.
            self._objects.downloads.read_ahead(self.ino, file_slice, max(low, sequence.end), high, sequence, window)

    async def _read(self, start: int, end: int, sequence: ReadSequence, window: int) -> Buffer:
        """Return the bytes between two file offsets, and start to read ahead of their sequence by `window` bytes."""
        if start >= end:
            return b""
        parts = await self._parts(start, end)
        if window:
            await self._read_ahead(sequence, window)
        # The file may have been truncated while its slices were loading.
        end = max(start, min(end, self.known_inode().size))
        parts = [(low, min(high, end), file_slice) for low, high, file_slice in parts if low < end]
        if len(parts) == 1:
            low, high, file_slice = parts[0]
            # One slice has all the data, which therefore need not be copied.
            if low == start and high == end:
                return await self._objects.read(self.ino, file_slice, start, end)
        fetched = await self._fetch(parts)
        # Holes keep the zeros of the new buffer. Slices that were not fetched have their data inline.
        data = bytearray(end - start)
        for low, high, file_slice in parts:
            offset, source = fetched.get(id(file_slice)) or (file_slice.offset, self._objects.read_inline(file_slice))
            data[low - start : high - start] = memoryview(source)[low - offset : high - offset]
        return data

    async def _parts(self, start: int, end: int) -> list[_Part]:
        """Return the parts of a range of the file that have data."""
        parts: list[_Part] = []
        last = min(end, self.known_inode().size) - 1
        for chunk_index in range(start // CHUNK_SIZE, last // CHUNK_SIZE + 1):
            extents = await self._load_chunk(chunk_index)
            for low, high, file_slice in extents.within(start, end):
                if not file_slice.is_hole:
                    parts.append((low, high, file_slice))
        return parts

    async def _fetch(self, parts: list[_Part]) -> dict[int, tuple[int, bytes | memoryview]]:
        """Download the data of these parts, and return its file offset and bytes by the `id` of each slice."""
        fetched: dict[int, tuple[int, bytes | memoryview]] = {}
        spans = _join_by_slice(parts)
        for first in range(0, len(spans), _MAX_CONCURRENT_FETCHES):
            batch = spans[first : first + _MAX_CONCURRENT_FETCHES]
            results = await gather_or_cancel(
                [self._objects.read(self.ino, file_slice, low, high) for low, high, file_slice in batch]
            )
            for number, (low, _, file_slice) in enumerate(batch):
                fetched[id(file_slice)] = low, results[number]
        return fetched

    async def _load_chunk(self, chunk_index: int) -> ExtentMap[Slice]:
        """Return the visible slices of a chunk, loading those that were added since the last call."""
        known = self.known_inode()
        chunk = self._chunks[chunk_index] = self._chunks.get(chunk_index) or _ChunkSlices()
        self._chunks.move_to_end(chunk_index)
        if len(self._chunks) > _MAX_CACHED_CHUNKS:
            self._chunks.popitem(last=False)
        if chunk.version >= known.version and chunk.layout >= known.layout:
            return chunk.extents
        async with chunk.loading:
            while chunk.version < known.version or chunk.layout < known.layout:
                query = GetSlices(self.ino, chunk_index, chunk.last_seq, no_recall=True)
                reply = await self._metadata.query(self.ino, query)
                self.update_inode(reply.inode)
                chunk.add_page(reply)
                if 0 <= chunk.version < known.version:
                    # `known` includes changes that were lost, and the metaserver has yet to raise the version. A
                    # cached reply arrives without any wait, so without this pause the loop would block the mount.
                    await asyncio.sleep(_OUTDATED_REPLY_PAUSE_SECONDS)
            return chunk.extents

    async def next_data(self, offset: int) -> int:
        """Return the first offset at or after `offset` that is not in a hole, or MAX_INT64 if there is none."""
        while True:
            chunk_index = offset // CHUNK_SIZE
            for start, _, file_slice in (await self._load_chunk(chunk_index)).within(offset, MAX_INT64):
                if not file_slice.is_hole:
                    return start
            # Skip the chunks that have no slices. ENXIO means that no later chunk has any.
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
            # If the data reaches the end of the chunk, it may continue in the next one.
            if offset < (chunk_index + 1) * CHUNK_SIZE:
                return offset
