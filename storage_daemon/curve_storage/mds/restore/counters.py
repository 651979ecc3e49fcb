"""Advance the counters of a restored backup past every ID that may have been issued since the backup was taken.

Each counter advances to the higher of two values:

- The highest ID that the copysets reveal, plus a margin for later ones that they do not.
- For IDs that may have left no trace at all, a minimum that grows with the wall time. A second restore of the same
  backup thereby skips the IDs that were issued after the first.

*Serial numbers* need a third rule. They are the leading part of a segment's chunk IDs, and their counter also issues
*generations*, which decide between two allocations of the same chunk. For example, with a margin of 1000:

    The wall time gives  Event                                       The counter continues at
    50                   a restore                                   50 + 1000 = 1050
    55                   segments 1050 to 1070 are allocated         1071
    60                   a second restore, without their copysets    60 + 1000 = 1060, which is in use

The first restore must therefore leave the number 1050 where any later one finds it. It uses the *stamp*, the version of
the metadata as a whole, which every disk stores: `choose_stamp` raises that to at least 1050 * _STAMPS_PER_SERIAL. The
second restore divides again (`serial_in_stamp`), adds the margin, and continues at 2050.
"""

from collections.abc import Iterable
from typing import NamedTuple

from curve_storage.mds.context import MdsContext
from curve_storage.mds.restore.inventory import ClusterInventory, VolumeTraces
from curve_storage.mds.topology.metadata_stamp import STAMP, STAMP_JUMP
from curve_storage.mds.volumes import chunk_ids
from curve_storage.mds.volumes.facts import VERSION, VolumeFacts

_MARGIN = STAMP_JUMP
"""The number of volume IDs, serial numbers and versions to skip beyond the highest one that is seen."""
_UNSEEN_IDS = 1000
"""The number of chunkserver and pool IDs to skip, in case some were issued after the highest one that is seen."""
_ENTRY_IDS_PER_SECOND = 1000
_STAMPS_PER_SECOND = 4_096_000
"""The wall time in seconds multiplied by this exceeds any stamp that a cluster can have reached without a restore."""
_STAMPS_PER_SERIAL = _STAMPS_PER_SECOND // chunk_ids.SERIALS_PER_SECOND
"""The factor with which a serial number is encoded in the stamp, such that both follow the wall time equally fast."""


class _Advance(NamedTuple):
    """How far to advance a counter: to `margin` above the highest ID that is known, and at least to `minimum`."""

    highest_seen: int
    margin: int
    minimum: int = 0


async def advance_past(
    context: MdsContext, inventory: ClusterInventory, restored: Iterable[VolumeFacts], newest_stamp: int
) -> None:
    """Advance all counters but the stamp. `newest_stamp` is the highest one that a disk has reported."""
    tables = context.tables
    now = context.wall_seconds()
    traces = inventory.volumes.values()
    filesystem_ids = (partition.filesystem for _, partition in inventory.partitions)
    # A copyset can have a member that has no record.
    chunkserver_ids = [*tables.chunkservers, *tables.copysets_of]
    pool_ids = [*tables.deleted_pools, *(pool for pool, _copyset in context.monitor.holders)]
    advances = {
        # An entry is a volume or a directory.
        "entry": _Advance(max(inventory.volumes, default=0), margin=_MARGIN, minimum=now * _ENTRY_IDS_PER_SECOND),
        chunk_ids.SERIAL: _Advance(
            max(serial_in_stamp(newest_stamp), _highest_serial(traces, restored)),
            margin=_MARGIN,
            # Every MDS leader starts this counter from the wall time and counts on from there, so the numbers in use
            # can be ahead of the clock. That is why the minimum includes the margin too.
            minimum=now * chunk_ids.SERIALS_PER_SECOND + _MARGIN,
        ),
        # This numbers the versions of the *facts*, the copy of a volume's records in the copysets. It needs no minimum,
        # because every MDS leader starts it from the wall time.
        VERSION: _Advance(max((each.version for each in traces), default=0), margin=_MARGIN),
        # The minimum, one ID per second, is what skips the file systems of which no partition was reported.
        "filesystem": _Advance(max(filesystem_ids, default=0), margin=1, minimum=now),
        "chunkserver": _Advance(max([0, *chunkserver_ids]), margin=_UNSEEN_IDS),
        "pool": _Advance(max(pool_ids, default=0), margin=_UNSEEN_IDS),
    }
    for name, advance in advances.items():
        highest = max(advance.highest_seen, tables.counters.get(name, 0))
        await context.state.skip(name, max(highest + advance.margin, advance.minimum))


def _highest_serial(traces: Iterable[VolumeTraces], restored: Iterable[VolumeFacts]) -> int:
    """Return the highest serial number or generation that the copysets' chunks and volume records reveal."""
    serials = [0]
    for each in traces:
        # `found` has the first chunk ID of each segment that the backup lacks. The counter is already past the others.
        highest_new_chunk = max(each.found, default=0)
        serials += [chunk_ids.serial_of(highest_new_chunk), each.generation]
    for facts in restored:
        # Each clone or rollback, whether finished or not, and each snapshot has reserved a serial number.
        pending = facts.entry.pending_clone
        last_clone_serial = pending.serial if pending else facts.entry.first_serial
        serials.append(last_clone_serial)
        if facts.snapshots:
            serials.append(facts.snapshots[-1].end_serial)
    return max(serials)


def choose_stamp(context: MdsContext, newest_stamp: int) -> int:
    """Return the stamp with which a restore ends. It exceeds all earlier ones, and encodes the next serial number."""
    counters = context.tables.counters
    past_known_stamps = max(counters.get(STAMP, 0), newest_stamp) + STAMP_JUMP
    past_unreported_stamps = context.wall_seconds() * _STAMPS_PER_SECOND
    encoded_serial = counters[chunk_ids.SERIAL] * _STAMPS_PER_SERIAL
    return max(past_known_stamps, past_unreported_stamps, encoded_serial)


def serial_in_stamp(stamp: int) -> int:
    """Return the serial number at which the previous restore continued, or a negligible one if there was none.

    Without a restore, the stamp is below the wall time multiplied by _STAMPS_PER_SECOND. The result is then below the
    minimum that `advance_past` gives the serial numbers anyway.
    """
    return stamp // _STAMPS_PER_SERIAL
