"""Chunk ids that tell their place in the volume, so that a segment can be found again without its record.

    bit 61 set | serial number of the segment, 37 bits | its index in the volume, 18 bits | chunk in it, 6 bits

The chunk's file says which volume it belongs to. Ids of release 0.1 are smaller, and tell nothing. All stay below
2**62, where compiled code keeps integers in a register.
"""

from __future__ import annotations

from curve_storage.mds.context import LATEST, Core
from curve_storage.units import CHUNKS_PER_SEGMENT

SERIAL = "segment"
"""Name of the counter."""
RESTORED_SERIAL = "segment_at_restore"
"""Name of the counter that separates the serial numbers before the last restore from those after it."""
_PLACED = 1 << 61
_INDICES = 1 << 18
_SERIAL_UNIT = _INDICES * CHUNKS_PER_SEGMENT


def first_chunk(serial: int, index: int) -> int:
    return _PLACED + serial * _SERIAL_UNIT + index * CHUNKS_PER_SEGMENT


def index_of(chunk: int) -> int | None:
    """Of its segment in the volume; None: the id does not tell."""
    return chunk // CHUNKS_PER_SEGMENT % _INDICES if chunk >= _PLACED else None


def serial_of(chunk: int) -> int:
    """0: the id does not tell."""
    return max(0, chunk - _PLACED) // _SERIAL_UNIT


async def reserve(core: Core, index: int) -> int:
    """The first id of a new segment; above all that a lost last moment gave out, as they go by the time."""
    now = int(core.clock.wall())
    if index >= _INDICES:
        return await core.state.reserve("chunk", CHUNKS_PER_SEGMENT, batch=CHUNKS_PER_SEGMENT * 256, floor=now << 20)
    return first_chunk(await core.state.reserve(SERIAL, batch=256, floor=now << 5 if now < LATEST else 0), index)
