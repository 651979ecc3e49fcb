"""Send chunk allocations to the copysets, which reject commands for chunks not allocated to their volume.

A segment is sent to its copysets before a client can learn of it, so the table of every copyset lists all of its
chunks. See docs/development/formats.md, "Chunk allocations".
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable

import msgspec

from curve_storage.mds.copyset_rpc import CopysetCaller
from curve_storage.mds.state.records import SegmentRecord
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.wire.messages import MessageType, group_id

_MAX_CHUNKS_PER_REQUEST = 2000


class ChunkAllocations:
    """Informs each copyset which of its chunks are allocated to which volume, so that it can reject other writes."""

    def __init__(self, caller: CopysetCaller) -> None:
        self._caller = caller

    async def announce(self, segments: Iterable[SegmentRecord], timeout: float) -> None:
        """Announce the chunks of new segments to their copysets. Call this before storing the segments in etcd.

        Raises:
            Unavailable: A copyset cannot be reached within `timeout` seconds.
        """
        pairs = defaultdict[CopysetKey, list[tuple[int, int]]](list)
        for segment in segments:
            for chunk, copyset in segment.chunks():
                pairs[segment.pool, copyset].append((chunk, segment.volume))
        sends = (self._send(key, pairs[key], timeout) for key in sorted(pairs))
        for error in await asyncio.gather(*sends, return_exceptions=True):
            if error is not None:
                raise error

    async def _send(self, key: CopysetKey, pairs: list[tuple[int, int]], timeout: float) -> None:
        for start in range(0, len(pairs), _MAX_CHUNKS_PER_REQUEST):
            meta = {"group": group_id(*key), "chunks": pairs[start : start + _MAX_CHUNKS_PER_REQUEST]}
            await self._caller.request(key, MessageType.ALLOCATE, msgspec.msgpack.encode(meta), timeout)
