"""Decide to whom the segments at one position of a volume belong. This module performs no I/O.

A *segment* is a set of chunks that stores 1 GiB of a volume, and its *position* says which GiB. A *rollback* returns
the volume to a snapshot, and gives it new segments.

During a restore of the metadata, the copysets report all segments that a volume has had at a position, but not which of
them is in use. That follows from their *serial numbers*, which increase with each allocation. The volume records the
serial number of its last rollback (`first_serial`), and each snapshot the range of those that it includes.

Between two rollbacks, a position normally gets only one segment. It gets another if an allocation has failed, or if an
earlier restore missed the first, whose disks were lost. Such segments are *rivals*, and the newest with data wins.

For example, a volume gets snapshot 1 with the range 0 to 110, and snapshot 2 with 0 to 120. It is then rolled back with
the serial numbers 130 and 140. A third rollback, with 150, was still unfinished when the metadata was lost:

    Serial  The segment is...                                It becomes...
    100     a rival with data, which loses                   held for snapshot 1, which predates the winner
    105     an empty rival                                   freed
    115     the newest rival with data, which wins           held for snapshot 2
    130     replaced, and in no snapshot                     held for no snapshot
    140     *current*: no finished rollback has replaced it  the volume's segment
    150     *pending*: from the unfinished rollback          nothing, until that rollback is repeated

A chunk that is allocated again after a restore keeps its ID, and gets a *generation*: a later number from the counter
of serial numbers. With a chunk of generation 118, segment 100 would count as newer than 115, and win.

A *held* segment belongs to the snapshots with a number from `born` up to, but not including, `died`. After the restore,
the snapshot cleaner *retires* it, which discards the data that no snapshot includes, and frees it once none includes it
at all. The chunks of a *freed* segment stay until the volume is removed. A clone gets its segments as a rollback does.
"""

from collections.abc import Collection
from dataclasses import dataclass, field
from itertools import groupby, pairwise

from curve_storage.mds.restore.inventory import VolumeTraces
from curve_storage.mds.restore.snapshot_ranges import SnapshotRanges
from curve_storage.mds.state.records import DELETING, EntryRecord, EtcdRecord, HeldSegmentRecord, SegmentRecord
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.volumes import chunk_ids


def serial_of(segment: SegmentRecord) -> int:
    return chunk_ids.serial_of(segment.first_chunk)


@dataclass(slots=True)
class Assignment:
    """The records for the segments at one position. `is_ambiguous` means that the writer may use another rival."""

    records: list[EtcdRecord] = field(default_factory=list)
    is_ambiguous: bool = False


class SegmentAssigner:
    """Assigns the segments of one volume.

    `traces` is what the copysets have reported about the volume, and `lost` are those without a survivor.
    """

    def __init__(
        self, entry: EntryRecord, snapshots: SnapshotRanges, traces: VolumeTraces, lost: Collection[CopysetKey]
    ) -> None:
        self._entry = entry
        self._snapshots = snapshots
        self._traces = traces
        self._lost = lost

    def assign(self, segments: list[SegmentRecord]) -> Assignment:
        """Return the records for all segments that one position has had."""
        result = Assignment()
        used: list[SegmentRecord] = []
        segments = sorted(segments, key=serial_of)
        # A restore from a backup fills the oldest segment that is not freed. Its segments also matter while they are
        # empty, because they record which blocks were discarded. So a failed allocation must neither win nor be held.
        failed = self._find_failed_allocations(segments) if self._entry.pending_restore else []
        for segment in segments:
            if segment in failed:
                result.records.append(segment.as_freed())
            elif self.is_pending(segment):
                # The repeated rollback stores a record with the same chunk IDs, unless the volume has been purged.
                if self._entry.status == DELETING:
                    result.records.append(segment.as_freed())
            elif self._is_current(segment) or self._snapshots.including(serial_of(segment)):
                used.append(segment)
            else:
                # It is held for no snapshot instead of being freed at once, so that the cleaner discards its data.
                result.records.append(HeldSegmentRecord(segment=segment, died=segment.born))
        for _, rivals in groupby(used, self._period_of):
            self._choose_among(sorted(rivals, key=self._last_allocation), result)
        return result

    def _find_failed_allocations(self, segments: list[SegmentRecord]) -> list[SegmentRecord]:
        """Return the segments that are left from failed allocations and have chunks in a lost copyset.

        `segments` are those of one position, oldest first. An allocation has failed if its segment has no known data,
        and the next one belongs to the same volume and snapshots. Segments outside lost copysets are not returned,
        because a real one looks the same after two rollbacks and its retirement.
        """

        def users_of(segment: SegmentRecord) -> tuple[bool, list[int]]:
            return self._is_current(segment), self._snapshots.including(serial_of(segment))

        return [
            older
            for older, newer in pairwise(each for each in segments if not self.is_pending(each))
            if self._is_in_lost_copyset(older)
            and not self._traces.has_data.get(older.first_chunk)
            and users_of(older) == users_of(newer)
        ]

    def _choose_among(self, rivals: list[SegmentRecord], result: Assignment) -> None:
        """Add the records of rivals, which are given oldest first, to `result`."""
        with_data = [each for each in rivals if self._may_have_data(each)]
        # `has_data` has no entry for a segment that no copyset reports, which was lost completely. Such a segment must
        # not win against one that is known to have data, because an earlier restore may have put that older one in its
        # place.
        if any(self._traces.has_data.get(each.first_chunk) for each in rivals):
            with_data = [each for each in with_data if each.first_chunk in self._traces.has_data]
        # The newest with data wins, and the others with data are held. If all are empty, only the newest is kept.
        kept = with_data or [rivals[-1]]
        winner = kept[-1]

        result.records += [each.as_freed() for each in rivals if each not in kept]
        result.records += [self._hold_loser(loser, successor) for loser, successor in pairwise(kept)]
        if self._is_current(winner):
            result.records.append(winner)
            # Unless exactly one rival has data, it is unknown which of them the writer uses.
            result.is_ambiguous |= len(rivals) > 1 and len(with_data) != 1
        else:
            result.records.append(HeldSegmentRecord(segment=winner, died=self._death_of(winner)))

    def _hold_loser(self, loser: SegmentRecord, successor: SegmentRecord) -> HeldSegmentRecord:
        """Return the record of a rival with data that has lost to `successor`, the next newer one with data."""
        # A snapshot has only one segment at each position, so the loser must end where its successor begins. In the
        # module's example, both snapshots have 100 in their ranges, but snapshot 2 gets 115.
        died = min(self._death_of(loser), successor.born)
        # No known rollback has replaced its data, so none of that may be discarded. Marking it as retired already makes
        # the cleaner skip that step. It is freed later with its data intact.
        return HeldSegmentRecord(segment=loser, died=died, retired=True)

    def is_pending(self, segment: SegmentRecord) -> bool:
        """Return whether a segment was allocated by the volume's unfinished clone or rollback."""
        return self._entry.pending_clone is not None and serial_of(segment) >= self._entry.pending_clone.serial

    def _is_current(self, segment: SegmentRecord) -> bool:
        return serial_of(segment) >= self._entry.first_serial

    def _period_of(self, segment: SegmentRecord) -> tuple[bool, int]:
        """Return a value that is equal for the segments that were allocated between the same two rollbacks."""
        return self._is_current(segment), self._snapshots.period_of(serial_of(segment))

    def _last_allocation(self, segment: SegmentRecord) -> int:
        """Return the highest generation of a segment's chunks or, if none has one, its serial number."""
        # `found` has what each copyset has reported of the segment, with (chunk, generation) pairs.
        parts = self._traces.found.get(segment.first_chunk, {}).values()
        return max((generation for part in parts for _, generation in part.generations), default=serial_of(segment))

    def _may_have_data(self, segment: SegmentRecord) -> bool:
        """Return whether a segment has data, or may have had some in a lost copyset."""
        return self._traces.has_data.get(segment.first_chunk) or self._is_in_lost_copyset(segment)

    def _is_in_lost_copyset(self, segment: SegmentRecord) -> bool:
        """Return whether at least one chunk of a segment is in a lost copyset."""
        return any((segment.pool, copyset) in self._lost for copyset in set(segment.copyset_ids()))

    def _death_of(self, segment: SegmentRecord) -> int:
        """Return the snapshot number just after the last snapshot that includes a segment, or `born` if none does."""
        snapshots = self._snapshots.including(serial_of(segment))
        return snapshots[-1] + 1 if snapshots else segment.born
