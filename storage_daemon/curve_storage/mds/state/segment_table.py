"""The segments of a volume in a compact form. A PiB has a million of them.

Each segment is one short `bytes` object, which the garbage collector does not track. Its record is rebuilt on access.

A record lists the copyset of each of its 64 chunks, but these normally repeat: with two copysets per segment, the list
is A, B, A, B and so on. Only the pattern (A, B) and its number of repetitions (32) are stored. Together with the pool,
they are the segment's *placement*. `born` is the number of the first snapshot that can include the segment.
"""

import struct
from collections import Counter
from collections.abc import Iterator, Mapping
from functools import lru_cache
from itertools import islice

import msgspec

from curve_storage.mds.state.records import SegmentRecord, unpack_ids

CopysetKey = tuple[int, int]
"""Identifies a copyset by (pool ID, copyset ID)."""

# A packed segment is its identity followed by its placement.
_IDENTITY = struct.Struct("<QQ")
"""The first chunk and `born`."""
_PLACEMENT = struct.Struct("<II")
"""The pool, and how often the pattern of copyset IDs that follows is repeated."""
_CACHED_PLACEMENTS = 1 << 14


@lru_cache(_CACHED_PLACEMENTS)
def _pack_placement(pool: int, copysets: bytes) -> bytes:
    # The first offset at which a string occurs again in itself doubled is the length of its repeating pattern.
    period = (copysets + copysets).find(copysets, 1) if copysets else 1
    return _PLACEMENT.pack(pool, len(copysets) // period) + copysets[:period]


@lru_cache(_CACHED_PLACEMENTS)
def _unpack_placement(placement: bytes) -> tuple[int, bytes]:
    pool, repeats = _PLACEMENT.unpack_from(placement)
    return pool, placement[_PLACEMENT.size :] * repeats


@lru_cache(_CACHED_PLACEMENTS)
def count_chunks(pool: int, copysets: bytes) -> tuple[tuple[CopysetKey, int], ...]:
    """Return each copyset of a segment with the number of its chunks there, given the fields of its record."""
    return tuple(((pool, copyset), count) for copyset, count in Counter(unpack_ids(copysets)).items())


class VolumeSegments(Mapping[int, SegmentRecord]):
    """The segments of one volume, by index."""

    __slots__ = ("_copysets", "_examined", "_newer", "_packed", "_volume")

    def __init__(self, volume: int) -> None:
        self._volume = volume
        self._packed: dict[int, bytes] = {}
        self._newer: dict[int, SegmentRecord] = {}
        """The records with fields from a newer version, which the packed form cannot hold."""
        self._copysets: tuple[CopysetKey, ...] = ()
        self._examined = 0
        """The number of segments, from the start of `_packed`, that `_copysets` covers."""

    def __len__(self) -> int:
        return len(self._packed)

    def __iter__(self) -> Iterator[int]:
        return iter(self._packed)

    def __contains__(self, index: object) -> bool:
        return index in self._packed

    def __getitem__(self, index: int) -> SegmentRecord:
        if index in self._newer:
            return self._newer[index]
        packed = self._packed[index]
        first_chunk, born = _IDENTITY.unpack_from(packed)
        pool, copysets = _unpack_placement(packed[_IDENTITY.size :])
        return SegmentRecord(
            volume=self._volume, index=index, pool=pool, first_chunk=first_chunk, copysets=copysets, born=born
        )

    def __eq__(self, other: object) -> bool:
        if isinstance(other, VolumeSegments):
            return (self._volume, self._packed) == (other._volume, other._packed)
        return super().__eq__(other)

    __hash__ = None  # type: ignore[assignment]

    def put(self, record: SegmentRecord) -> None:
        # A replaced segment may leave a copyset unused, so the cached `_copysets` must be computed from the start.
        if record.index in self._packed:
            self._copysets = ()
            self._examined = 0
        placement = _pack_placement(record.pool, record.copysets)
        self._packed[record.index] = _IDENTITY.pack(record.first_chunk, record.born) + placement
        # `newer` holds the fields that a newer version has stored in the record.
        if record.newer is not msgspec.UNSET:
            self._newer[record.index] = record
        elif self._newer:
            self._newer.pop(record.index, None)

    def remove(self, index: int) -> None:
        del self._packed[index]
        self._newer.pop(index, None)
        self._copysets = ()
        self._examined = 0

    def copy(self, *, born_by: int | None = None) -> VolumeSegments:
        """Return a copy, optionally without the segments that were created after the snapshot number `born_by`."""
        result = VolumeSegments(self._volume)
        result._packed = {
            index: packed
            for index, packed in self._packed.items()
            if born_by is None or _IDENTITY.unpack_from(packed)[1] <= born_by
        }
        result._newer = {index: record for index, record in self._newer.items() if index in result._packed}
        return result

    def count_chunks(self) -> Counter[CopysetKey]:
        """Return the number of chunks in each copyset."""
        counts = Counter[CopysetKey]()
        for placement, segments in Counter(packed[_IDENTITY.size :] for packed in self._packed.values()).items():
            for key, chunks in count_chunks(*_unpack_placement(placement)):
                counts[key] += segments * chunks
        return counts

    def copysets(self) -> tuple[CopysetKey, ...]:
        """Return the copysets that hold a chunk of any segment, in no particular order."""
        # Every allocation calls this, so only the segments that were added since the last call are examined.
        if added := len(self._packed) - self._examined:
            newest = islice(reversed(self._packed.values()), added)
            placements = dict.fromkeys(packed[_IDENTITY.size :] for packed in newest)
            keys = {key for each in placements for key, _ in count_chunks(*_unpack_placement(each))}
            self._copysets = tuple(keys.union(self._copysets))
            self._examined = len(self._packed)
        return self._copysets
