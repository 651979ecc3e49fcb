"""Cache the mapping from a volume's segments to their chunks while the volume is open.

The mapping comes from the MDS and never changes while a segment exists. Unallocated segments are cached too. The writer
can trust such an entry indefinitely, because only the writer allocates segments; a reader checks again after a second.

A large volume has many segments, so all are stored packed (about 300 bytes each), and only the most recently
unpacked ones are also kept as lists.
"""

import asyncio
import struct
from typing import Final

from curve_storage.clock import Clock
from curve_storage.errors import CurveError
from curve_storage.proto import mds_pb2
from curve_storage.units import CHUNKS_PER_SEGMENT
from curve_storage.wire.messages import group_id, split_group

ABSENT_SECONDS: Final = 1.0
"""Seconds for which a reader assumes that an unallocated segment is still unallocated."""
MAX_UNPACKED_SEGMENTS: Final = 1024
"""How many of a volume's segments are cached in decoded form, which takes about 8 KiB each."""

# The layout for consecutive chunk IDs in one pool: the pool ID, the first chunk ID and the copyset IDs.
_COMPACT_LAYOUT: Final = struct.Struct(f"<IQ{CHUNKS_PER_SEGMENT}I")
# The general layout: all Raft group IDs, then all chunk IDs.
_GENERAL_LAYOUT: Final = struct.Struct(f"<{2 * CHUNKS_PER_SEGMENT}Q")

Chunks = list[tuple[int, int]]
"""The (Raft group ID, chunk ID) of each chunk in a segment, in order of offset."""


def chunks_of(segment: mds_pb2.Segment) -> Chunks:
    """Extract the chunk list from the MDS's description of a segment. Raise CurveError if it is incomplete."""
    if len(segment.chunks) != CHUNKS_PER_SEGMENT:
        raise CurveError(
            f"the MDS described a segment of {len(segment.chunks)} chunks instead of {CHUNKS_PER_SEGMENT}",
            where=f"volume {segment.volume_id} offset {segment.offset}",
            todo="Use a client of the cluster's version",
        )
    return [(group_id(segment.pool_id, chunk.copyset_id), chunk.id) for chunk in segment.chunks]


def pack(chunks: Chunks) -> bytes:
    """Encode a segment's (Raft group, chunk ID) list for the cache, compactly if the chunk IDs are consecutive."""
    first_group, first = chunks[0]
    pool, _ = split_group(first_group)
    places = [split_group(group) for group, _ in chunks]
    ids = [chunk for _, chunk in chunks]
    if ids == list(range(first, first + len(ids))) and all(other_pool == pool for other_pool, _ in places):
        return _COMPACT_LAYOUT.pack(pool, first, *(copyset for _, copyset in places))
    return _GENERAL_LAYOUT.pack(*(group for group, _ in chunks), *ids)


def unpack(packed: bytes) -> Chunks:
    if len(packed) == _COMPACT_LAYOUT.size:
        pool, first, *copysets = _COMPACT_LAYOUT.unpack(packed)
        return [(group_id(pool, copyset), first + number) for number, copyset in enumerate(copysets)]
    values = _GENERAL_LAYOUT.unpack(packed)
    return list(zip(values[:CHUNKS_PER_SEGMENT], values[CHUNKS_PER_SEGMENT:], strict=True))


class SegmentMap:
    """Caches which chunks make up each 1 GiB segment of a volume, as reported by the MDS.

    `exclusive` is true for the volume's writer, whose entries never become stale.
    """

    def __init__(self, clock: Clock, *, exclusive: bool) -> None:
        self._clock = clock
        self._exclusive = exclusive
        self._packed: dict[int, bytes] = {}
        # The segments that were unpacked last, with the oldest first. A hit does not change the order.
        self._lists: dict[int, Chunks] = {}
        # For each unallocated segment, which is all zeros, the monotonic time until which a reader trusts that.
        self._absent: dict[int, float] = {}
        self.loading: dict[tuple[int, bool], asyncio.Task[Chunks | None]] = {}
        """The requests to the MDS in flight, by (segment, whether it allocates). `BlockVolume` maintains it."""

    def get(self, index: int) -> Chunks | None:
        chunks = self._lists.get(index)
        if chunks is None and (packed := self._packed.get(index)) is not None:
            chunks = unpack(packed)
            self._cache_unpacked(index, chunks)
        return chunks

    def _cache_unpacked(self, index: int, chunks: Chunks) -> None:
        if len(self._lists) >= MAX_UNPACKED_SEGMENTS:
            del self._lists[next(iter(self._lists))]
        self._lists[index] = chunks

    def is_known_unallocated(self, index: int) -> bool:
        """Return whether the segment is known to be unallocated."""
        until = self._absent.get(index)
        return until is not None and (self._exclusive or until > self._clock.monotonic())

    def store(self, index: int, reply: mds_pb2.GetSegmentReply) -> Chunks | None:
        """Cache the MDS's reply, and return the segment's chunks, or None if it is unallocated."""
        if not reply.allocated:
            # This reply may have been overtaken by that of a request which allocated the segment.
            if index not in self._packed:
                self._absent[index] = self._clock.monotonic() + ABSENT_SECONDS
            return self.get(index)
        chunks = chunks_of(reply.segment)
        self._absent.pop(index, None)
        self._packed[index] = pack(chunks)
        self._lists.pop(index, None)
        self._cache_unpacked(index, chunks)
        return chunks

    def __len__(self) -> int:
        return len(self._packed)
