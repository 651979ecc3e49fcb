"""Send chunk allocations to the copysets, which reject commands for chunks not allocated to their volume.

From feature level 2 on, a segment is sent to its copysets before it is recorded in etcd. Segments from before that
level are sent in the background, and each copyset is then notified that its allocation table is complete.
See docs/development/formats.md, "Chunk allocations".
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager

import msgspec

from curve_storage.feature_level import Feature, FeatureLevel
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_rpc import CopysetCaller
from curve_storage.mds.state.records import BLOCK, CounterRecord, SegmentRecord
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.wire.messages import MessageType, group_id

INTERVAL_SECONDS = 2.0
"""Seconds between attempts to send older chunk allocations to the copysets that do not know all of theirs."""
_MAX_CHUNKS_PER_REQUEST = 2000
_POOL_COMPLETE = "allocations_complete_{}"
"""Name of a counter that exists when all copysets of the pool have complete tables."""

_ByCopyset = defaultdict[CopysetKey, list[tuple[int, int]]]
"""The (chunk ID, volume ID) pairs to send to each copyset."""


class ChunkAllocations:
    """Informs each copyset which of its chunks are allocated to which volume, so that it can reject other writes."""

    def __init__(self, context: MdsContext, caller: CopysetCaller) -> None:
        self._context = context
        self._caller = caller
        self._complete: set[CopysetKey] = set()
        self._unsent = 0

    @property
    def enabled(self) -> bool:
        return FeatureLevel(self._context.tables.level).allows(Feature.CHUNK_ALLOCATIONS)

    @asynccontextmanager
    async def recording(self, segments: Iterable[SegmentRecord], timeout: float) -> AsyncIterator[None]:
        """Announce the chunks of new segments to their copysets, before the caller stores the segments in etcd.

        The caller must store them inside the `async with` block. Below the required feature level nothing is sent.

        Raises:
            Unavailable: A copyset cannot be reached within `timeout` seconds.
        """
        if self.enabled:
            pairs: _ByCopyset = defaultdict(list)
            _collect(segments, pairs)
            sends = (self._send(key, pairs[key], timeout, complete=False) for key in sorted(pairs))
            _raise_first(await asyncio.gather(*sends, return_exceptions=True))
            yield
            return
        # If the level rises now, `complete_tables` must wait until these segments are recorded.
        self._unsent += 1
        try:
            yield
        finally:
            self._unsent -= 1

    async def complete_tables(self) -> None:
        """Send all existing chunk allocations to the copysets that may not know all of theirs.

        This covers the segments that were allocated before the feature level allowed them to be announced.

        Raises:
            CurveError: A request to a copyset has failed.
        """
        context, tables = self._context, self._context.tables
        if not self.enabled or self._unsent or tables.restore is not None:
            return
        now = context.clock.monotonic()
        pools = {
            pool.id: set(tables.pool_copysets.get(pool.id, ()))
            for pool in tables.pools.values()
            if pool.kind == BLOCK and _POOL_COMPLETE.format(pool.id) not in tables.counters
        }
        missing = {key for keys in pools.values() for key in keys - self._complete}
        reachable = {key for key in missing if context.monitor.is_available(tables.copysets[key], now)}
        if reachable:
            pairs: _ByCopyset = defaultdict(list)
            for volume in list(tables.segments):
                if not reachable.isdisjoint(tables.volume_copysets.get(volume, ())):
                    _collect(tables.segments.get(volume, {}).values(), pairs)
                    await asyncio.sleep(0)
            sends = (
                self._send(key, pairs[key], context.config.fence_timeout, complete=True) for key in sorted(reachable)
            )
            _raise_first(await asyncio.gather(*sends, return_exceptions=True))
        for pool, keys in pools.items():
            if keys and keys <= self._complete and len(keys) >= tables.pools[pool].copysets:
                await context.state.commit(CounterRecord(name=_POOL_COMPLETE.format(pool), reserved=1))

    async def _send(self, key: CopysetKey, pairs: list[tuple[int, int]], timeout: float, *, complete: bool) -> None:
        for start in range(0, max(1, len(pairs)), _MAX_CHUNKS_PER_REQUEST):
            end = start + _MAX_CHUNKS_PER_REQUEST
            meta = {"group": group_id(*key), "chunks": pairs[start:end], "complete": complete and end >= len(pairs)}
            await self._caller.request(key, MessageType.ALLOCATE, msgspec.msgpack.encode(meta), timeout)
        if complete:
            self._complete.add(key)


def _collect(segments: Iterable[SegmentRecord], pairs: _ByCopyset) -> None:
    for segment in segments:
        for chunk, copyset in segment.chunks():
            pairs[segment.pool, copyset].append((chunk, segment.volume))


def _raise_first(results: Iterable[BaseException | None]) -> None:
    for result in results:
        if result is not None:
            raise result
