"""Chunk IDs that encode their position in the volume, so that a restore can rebuild a lost segment record.

    serial number (37 bits) | segment index in the volume (18 bits) | chunk in segment (6 bits)

The *serial number* comes from a cluster-wide counter, and makes the ID unique. Each allocation of a segment takes one.
A clone or rollback takes a single one for all of its new segments, which differ by their index.

The copyset records which volume the chunk belongs to. All IDs stay below 2**62, so that code compiled with mypyc keeps
them unboxed.
"""

from curve_storage.mds.context import MAX_PLAUSIBLE_TIME, MdsContext
from curve_storage.units import CHUNKS_PER_SEGMENT, MAX_SEGMENTS

SERIAL = "segment"
"""The name of the counter of segment serial numbers."""
_SERIAL_UNIT = MAX_SEGMENTS * CHUNKS_PER_SEGMENT
SERIALS_PER_SECOND = 32
"""Each MDS leader starts the counter at no less than the wall time in seconds multiplied by this."""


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
    """Reserve a serial number that is higher than all earlier ones.

    The counter starts from the wall time, so IDs that were issued just before a loss of metadata are not reused.
    """
    now = int(context.clock.wall())
    # `floor` raises the counter once in a leader's term. A clock that is absurdly far ahead is ignored.
    floor = now * SERIALS_PER_SECOND if now < MAX_PLAUSIBLE_TIME else 0
    return await context.state.reserve(SERIAL, batch=256, floor=floor)


async def reserve_for_clone(context: MdsContext, min_sn: int) -> int:
    """Reserve the serial number of a clone or rollback, which also determines the volume's next snapshot number.

    The volume's writes carry a *snapshot number*, which must be above those of the snapshots that do not include them.
    After a clone or rollback it is `sn_of_clone(serial)`, so it can be derived from any of the new chunk IDs. That
    number is at least `min_sn`, and at least the wall time in seconds.

    For example, with a `min_sn` of 1005 at the time 1000, the serial number is at least 1005 * 32.
    """
    # Unlike `floor`, `minimum` applies to every call.
    sn = max(min_sn, context.wall_seconds())
    return await context.state.reserve(SERIAL, batch=256, minimum=sn * SERIALS_PER_SECOND)


def sn_of_clone(serial: int) -> int:
    """Return the snapshot number that a volume gets with the clone or rollback that has this serial number."""
    return serial // SERIALS_PER_SECOND
