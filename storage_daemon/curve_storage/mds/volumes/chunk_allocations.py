"""Send chunk allocations to the copysets, which reject commands for chunks not allocated to their volume.

A segment is sent to its copysets before a client can learn of it, so the table of every copyset lists all of its
chunks. See docs/development/formats.md, "Chunk allocations".
"""

from array import array
from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import groupby

import msgspec

from curve_storage.aio.pacing import Turnstile, batches
from curve_storage.aio.tasks import gather_all
from curve_storage.errors import DataLost
from curve_storage.mds.copyset_rpc import CopysetCaller
from curve_storage.mds.state.records import FreedSegmentRecord, SegmentRecord, unpack_ids
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.wire.messages import MessageType, group_id

_MAX_CHUNKS_PER_REQUEST = 2000


class ChunkAllocations:
    """Informs each copyset which of its chunks are allocated to which volume, so that it can reject other writes."""

    def __init__(self, caller: CopysetCaller) -> None:
        self._caller = caller
        self._turnstile = Turnstile()

    async def announce(
        self,
        volume: int,
        segments: Iterable[SegmentRecord],
        timeout: float,
        *,
        unrestored: bool = False,
        generation: int = 0,
    ) -> None:
        """Announce the chunks of a volume's new segments to their copysets. Call this before storing them in etcd.

        With `unrestored`, they cannot be read until they are written or filled from a backup. A `generation` supersedes
        earlier allocations of the same chunks; see `wire.inventory.SegmentPart`.

        Raises:
            Unavailable: A copyset cannot be reached within `timeout` seconds.
        """
        by_copyset = await chunks_by_copyset(segments)
        options = {"unrestored": unrestored, "generation": generation}
        await gather_all(
            [self._send(key, volume, chunks, timeout, options) for key, chunks in sorted(by_copyset.items())]
        )

    async def _send(
        self, key: CopysetKey, volume: int, chunks: array[int], timeout: float, options: Mapping[str, int]
    ) -> None:
        for start in range(0, len(chunks), _MAX_CHUNKS_PER_REQUEST):
            # The concurrent calls are serialized, so that encoding all their requests does not stall the event loop.
            await self._turnstile.wait()
            pairs = [(chunk, volume) for chunk in chunks[start : start + _MAX_CHUNKS_PER_REQUEST]]
            meta = msgspec.msgpack.encode({"group": group_id(*key), "chunks": pairs, **options})
            # A chunk in a lost copyset cannot be used, but an interrupted clone of it must still finish.
            with suppress(DataLost):
                await self._caller.request(key, MessageType.ALLOCATE, meta, timeout)


async def chunks_by_copyset(segments: Iterable[SegmentRecord | FreedSegmentRecord]) -> dict[CopysetKey, array[int]]:
    """Return the IDs of the segments' chunks in each copyset. Other tasks run in between."""
    chunks: defaultdict[CopysetKey, array[int]] = defaultdict(lambda: array("Q"))
    async for batch in batches(segments):
        for segment in batch:
            # A segment's chunks have consecutive IDs, and `copysets` has the copyset ID of each, in that order.
            first = segment.first_chunk
            for copyset, run in groupby(unpack_ids(segment.copysets)):
                end = first + len(list(run))
                chunks[segment.pool, copyset].extend(range(first, end))
                first = end
    return chunks
