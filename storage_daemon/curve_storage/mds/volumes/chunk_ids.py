"""Chunk IDs that encode their position in the volume, so that a restore can rebuild a lost segment record.

    segment serial number (37 bits) | segment index in the volume (18 bits) | chunk in segment (6 bits)

The copyset records which volume the chunk belongs to. All IDs stay below 2**62, so that code compiled with mypyc keeps
them unboxed.
"""

from __future__ import annotations

from curve_storage.mds.context import MAX_PLAUSIBLE_TIME, MdsContext
from curve_storage.units import CHUNKS_PER_SEGMENT, MAX_SEGMENTS

SERIAL = "segment"
"""The name of the counter of segment serial numbers."""
_SERIAL_UNIT = MAX_SEGMENTS * CHUNKS_PER_SEGMENT
_SECONDS_SHIFT = 5
"""Serial numbers keep up with the wall time at 32 a second. Snapshot numbers do so at one a second."""


def first_chunk(serial: int, index: int) -> int:
    """Return the ID of the first chunk of the segment with this serial number and index."""
    return serial * _SERIAL_UNIT + index * CHUNKS_PER_SEGMENT


def index_of(chunk: int) -> int:
    """Return the index of the chunk's segment in its volume."""
    return chunk // CHUNKS_PER_SEGMENT % MAX_SEGMENTS


def serial_of(chunk: int) -> int:
    """Extract from a chunk ID the serial number that its segment was given when it was allocated."""
    return chunk // _SERIAL_UNIT


async def reserve(context: MdsContext) -> int:
    """Reserve a segment serial number, the leading part of its chunk IDs, that is higher than all earlier ones.

    The counter never falls behind the wall clock, so IDs that were issued just before a loss of metadata are not
    reused.
    """
    now = int(context.clock.wall())
    floor = now << _SECONDS_SHIFT if now < MAX_PLAUSIBLE_TIME else 0
    return await context.state.reserve(SERIAL, batch=256, floor=floor)


def birth_of(serial: int) -> int:
    """Return which snapshot number a volume had reached when a clone or rollback gave it new segments.

    `serial` is the part that the chunk IDs of those segments have in common. `reserve_for_clone` chooses it.
    """
    return serial >> _SECONDS_SHIFT


async def reserve_for_clone(context: MdsContext, sn: int) -> int:
    """Reserve the serial number that all new segments of a clone or rollback use in their chunk IDs.

    It also encodes a snapshot number of at least `sn`, which `birth_of` extracts.
    """
    return await context.state.reserve(SERIAL, batch=256, minimum=context.next_epoch(sn - 1) << _SECONDS_SHIFT)
