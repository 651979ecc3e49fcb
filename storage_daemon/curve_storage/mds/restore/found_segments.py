"""Rebuild the record of a segment from what the copysets report during a metadata restore. This module performs no I/O.

A segment has 64 chunks, which are spread over copysets. Each copyset reports its *part*: a bitmap of the chunks that it
has allocated. A chunk that is allocated again elsewhere, as when its loss is accepted, has a higher *generation*, and
supersedes the old one.
"""

from collections.abc import Mapping
from typing import NamedTuple

from curve_storage.mds.state.records import (
    SegmentRecord,
    pack_ids,
)
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.volumes import chunk_ids
from curve_storage.units import CHUNKS_PER_SEGMENT
from curve_storage.wire.inventory import SegmentPart


class FoundSegment(NamedTuple):
    """A segment that the copysets have, and of which the backup has no trusted record.

    Attributes:
        record: Its record.
        has_all_chunks: Every chunk was found, or is in a lost copyset. The others are placed in a copyset that has
            some, and must be allocated there.
        has_duplicates: Some chunk is in two copysets.
    """

    record: SegmentRecord
    has_all_chunks: bool
    has_duplicates: bool


def rebuild(
    volume: int, first_chunk: int, parts: Mapping[CopysetKey, SegmentPart], *, born: int, lost: Mapping[int, CopysetKey]
) -> FoundSegment:
    """Return the segment that consists of `parts`. Snapshots with a number below `born` do not include it.

    `lost` has the chunks that may have been in lost copysets, by position. They are placed there unless found.
    """
    found = _locate(parts)
    places = {**lost, **found}
    substitute = min(found.values())
    pool, _ = substitute
    keys = (places.get(position, substitute) for position in range(CHUNKS_PER_SEGMENT))
    record = SegmentRecord(
        volume=volume,
        index=chunk_ids.index_of(first_chunk),
        pool=pool,
        first_chunk=first_chunk,
        copysets=pack_ids([copyset for _pool, copyset in keys]),
        born=born,
    )
    return FoundSegment(
        record,
        has_all_chunks=len(places) == CHUNKS_PER_SEGMENT,
        has_duplicates=sum(each.allocated.bit_count() for each in parts.values()) > len(found),
    )


def _locate(parts: Mapping[CopysetKey, SegmentPart]) -> dict[int, CopysetKey]:
    """Return the copyset in which each allocated chunk of a segment has its highest generation, by its position."""
    claims = []
    for key, part in parts.items():
        generations = dict(part.generations)
        positions = (position for position in range(CHUNKS_PER_SEGMENT) if part.allocated >> position & 1)
        claims += [(generations.get(position, 0), position, key) for position in positions]
    # The claims are sorted by generation, so the highest one for each position comes last and remains.
    return {position: key for _, position, key in sorted(claims)}
