"""Advance the counters of a restored backup past every ID that may have been issued since the backup was taken.

Each counter skips a margin beyond the highest ID that the copysets reveal. Those whose IDs may have left no trace also
advance to a value that is derived from the wall time. A second restore of the same backup thereby skips the IDs that
were issued after the first.

Two counters need the most care:

- A *serial number* is the leading part of a segment's chunk IDs. The same counter issues *generations*, which decide
  between two allocations of the same chunk: the higher one is valid.
- The *stamp* is the version of the metadata as a whole. Every disk stores the newest one that it has seen.

The margin puts the serial numbers ahead of the wall time, so the following restore cannot rely on the time to get past
them. It may also have to do without the only copysets that have the highest ones. A restore therefore encodes the next
serial number in the stamp, which is on every disk. If that number is 10, the stamp becomes at least 10 * 128,000, and
the following restore divides the stamp by 128,000.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from curve_storage.mds.context import MdsContext
from curve_storage.mds.restore.inventory import ClusterInventory, VolumeTraces
from curve_storage.mds.topology.metadata_version import STAMP, STAMP_JUMP
from curve_storage.mds.volumes import chunk_ids
from curve_storage.mds.volumes.facts import VERSION, VolumeFacts

_MARGIN = STAMP_JUMP
"""The number of volume IDs, serial numbers and versions to skip beyond the highest one that is seen."""
_UNSEEN_IDS = 1000
"""The number of chunkserver and pool IDs to skip, in case some were issued after the highest one that is seen."""
_ENTRY_IDS_PER_SECOND = 1000
_STAMPS_PER_SECOND = 4_096_000
"""The wall time multiplied by this exceeds any stamp that a cluster can have reached without a restore."""
_STAMPS_PER_SERIAL = _STAMPS_PER_SECOND // chunk_ids.SERIALS_PER_SECOND
"""The factor of 128,000 with which a serial number is encoded in the stamp."""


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
    advances = {
        "entry": _Advance(max(inventory.volumes, default=0), margin=_MARGIN, minimum=now * _ENTRY_IDS_PER_SECOND),
        chunk_ids.SERIAL: _Advance(
            max(serial_in_stamp(newest_stamp), _highest_serial(traces, restored)),
            margin=_MARGIN,
            minimum=now * chunk_ids.SERIALS_PER_SECOND + _MARGIN,
        ),
        # The versions of the volumes' facts need no minimum, because every MDS leader starts them from the wall time.
        VERSION: _Advance(max((each.version for each in traces), default=0), margin=_MARGIN),
        "filesystem": _Advance(max(filesystem_ids, default=0), margin=1, minimum=now),
        "chunkserver": _Advance(max([0, *tables.chunkservers, *tables.copysets_of]), margin=_UNSEEN_IDS),
        "pool": _Advance(max((pool for pool, _ in context.monitor.holders), default=0), margin=_UNSEEN_IDS),
    }
    for name, advance in advances.items():
        highest = max(advance.highest_seen, tables.counters.get(name, 0))
        await context.state.skip(name, max(highest + advance.margin, advance.minimum))


def _highest_serial(traces: Iterable[VolumeTraces], restored: Iterable[VolumeFacts]) -> int:
    """Return the highest serial number or generation that the copysets' chunks and volume records reveal."""
    serials = [0]
    for each in traces:
        highest_new_chunk = max(each.found, default=0)
        serials += [chunk_ids.serial_of(highest_new_chunk), each.generation]
    for facts in restored:
        # Each clone or rollback, whether finished or not, and each snapshot has reserved a serial number.
        pending = facts.entry.pending_clone
        serials.append(pending.serial if pending else facts.entry.first_serial)
        if facts.snapshots:
            serials.append(facts.snapshots[-1].end_serial)
    return max(serials)


def choose_stamp(context: MdsContext, newest_stamp: int) -> int:
    """Return the stamp with which a restore ends. It exceeds all earlier ones, and encodes the next serial number."""
    counters = context.tables.counters
    return max(
        max(counters.get(STAMP, 0), newest_stamp) + STAMP_JUMP,
        context.wall_seconds() * _STAMPS_PER_SECOND,
        counters[chunk_ids.SERIAL] * _STAMPS_PER_SERIAL,
    )


def serial_in_stamp(stamp: int) -> int:
    """Return the serial number at which the previous restore continued, or a negligible one if there was none."""
    return stamp // _STAMPS_PER_SERIAL
