"""Assign the segments in the copysets to a volume and its snapshots. This module performs no I/O.

This is part of restoring the MDS's metadata from a backup, whose segment records (in `tables`) may be outdated. The
copysets supply a volume's *facts*, the newest copy of its entry and snapshots, and its *traces*, which say what chunks
they have. A copyset is *skipped* if it does not answer and the administrator has chosen to restore without it.

A segment is identified by the ID of its first chunk, which contains its *index* (its position in the volume) and a
*serial number* that increases with each allocation. An index may have had several segments over time, because a
rollback replaces all of them. Each ends up with one of three records:

- `SegmentRecord`: the volume's present segment.
- `HeldSegmentRecord`: a *held* segment, which only the snapshots with a number from `born` up to `died` include.
- `FreedSegmentRecord`: a *freed* segment, which nothing uses.

For example, index 0 is allocated with serial number 100, a snapshot is taken with the range 0 to 110, and a rollback
gives the index a new segment with serial number 120, which becomes the volume's `first_serial`. Segment 120 is then the
present one, and segment 100 is held.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from itertools import groupby, pairwise

from msgspec.structs import replace

from curve_storage.mds.restore import found_segments
from curve_storage.mds.restore.found_segments import FoundSegment
from curve_storage.mds.restore.inventory import VolumeTraces
from curve_storage.mds.restore.snapshot_ranges import SnapshotRanges
from curve_storage.mds.state.records import (
    DELETING,
    EtcdRecord,
    FreedSegmentRecord,
    HeldSegmentRecord,
    SegmentRecord,
)
from curve_storage.mds.state.tables import CopysetKey, Tables
from curve_storage.mds.volumes import chunk_ids
from curve_storage.mds.volumes.facts import VolumeFacts


def _serial(segment: SegmentRecord) -> int:
    return chunk_ids.serial_of(segment.first_chunk)


class SegmentLayout:
    """Computes how a metadata restore must change a volume's segment records to match what the copysets hold.

    The caller calls `place` for each of `indices`, and then commits `deletes` and `puts`.

    Attributes:
        puts: The records to store.
        deletes: The records to delete first.
        incomplete: The first chunk of each segment in use that may have chunks in a skipped copyset.
        is_ambiguous: The writer may know other chunks than were chosen: an index has several segments without data,
            or a chunk is in two copysets.
    """

    def __init__(
        self,
        tables: Tables,
        facts: VolumeFacts,
        traces: VolumeTraces,
        *,
        has_skipped: bool = False,
        unreached: Collection[CopysetKey] = (),
        restored_serial: int = 0,
    ) -> None:
        """Start with no changes.

        Args:
            has_skipped: Copysets were skipped. Otherwise, what no copyset reports does not exist.
            unreached: The skipped copysets, as far as they are known.
            restored_serial: Segments with a lower serial number were allocated before the previous restore.
        """
        self._tables = tables
        self._entry = facts.entry
        self._snapshots = SnapshotRanges(facts.snapshots)
        self._traces = traces
        self._has_skipped = has_skipped
        self._unreached = unreached
        self._restored_serial = restored_serial
        # By index: the backup's held segments, and the first chunks of the segments without a trusted record.
        self._held: defaultdict[int, list[HeldSegmentRecord]] = defaultdict(list)
        for held in tables.held.get(facts.entry.id, {}).values():
            self._held[held.segment.index].append(held)
        self._found: defaultdict[int, list[int]] = defaultdict(list)
        for first in sorted(traces.found):
            self._found[chunk_ids.index_of(first)].append(first)
        self.puts: list[EtcdRecord] = []
        self.deletes: list[EtcdRecord] = []
        self.incomplete: set[int] = set()
        self.is_ambiguous = False

    def indices(self) -> list[int]:
        """Return the indices whose records may have to change. Normally, these are only the ones with new segments."""
        if self._is_history_unchanged() and self._are_all_records_reported():
            return sorted(self._found)
        return sorted({*self._found, *self._held, *self._tables.segments_of(self._entry.id)})

    def _is_history_unchanged(self) -> bool:
        """Return whether the backup's records were written with knowledge of the same rollbacks and older snapshots."""
        entry = self._entry
        old = self._tables.entries.get(entry.id)
        if old is None or (old.first_serial, old.pending_clone) != (entry.first_serial, entry.pending_clone):
            return False
        # The backup can lack a snapshot from before its own time, if an earlier restore skipped the newest facts.
        known = self._tables.snapshots.get(entry.id, ())
        return all(sn in known for sn in self._snapshots.numbers if sn < old.sn)

    def _are_all_records_reported(self) -> bool:
        """Return whether the copysets report exactly as many segments as were recorded or newly found.

        A segment that is both is counted twice, which normally just causes all indices to be examined.
        """
        volume = self._entry.id
        recorded = len(self._tables.segments_of(volume)) + len(self._tables.held.get(volume, ()))
        reported = len(self._traces.has_data)
        return reported == recorded + len(self._traces.found)

    def place(self, index: int) -> None:
        """Assign each segment that the volume has ever had at one position to it or its snapshots, or free it.

        The resulting changes of records are added to `puts` and `deletes`.
        """
        tables = self._tables
        held = self._held.get(index, [])
        current = tables.segments_of(self._entry.id).get(index)
        present = [current] if current else []
        found = [self._rebuild(first_chunk) for first_chunk in self._found.get(index, ())]

        # The recorded segments stay, unless they have been rebuilt.
        recorded = [*present, *(each.segment for each in held)]
        segments = [self._with_birth(each) for each in recorded if each.first_chunk not in self._traces.found]
        segments += [each.record for each in found if not self._is_failed_allocation(each)]
        if not self._has_skipped:
            # A recorded segment that no copyset reports does not exist. This happens if the backup is newer than the
            # disks, because all machines were reverted to snapshots.
            segments = [each for each in segments if each.first_chunk in self._traces.has_data]
        records = self._assign(sorted(segments, key=_serial))
        records += [each.record.as_freed() for each in found if self._is_failed_allocation(each)]

        self.is_ambiguous |= any(each.has_duplicates for each in found)
        self.incomplete.update(each.record.first_chunk for each in found if self._may_be_incomplete(each))
        self.incomplete.difference_update(each.first_chunk for each in records if isinstance(each, FreedSegmentRecord))

        old_freed = [freed for each in found if (freed := tables.find(each.record.as_freed()))]
        self._add_changes(old=[*present, *held, *old_freed], new=records)

    def _add_changes(self, *, old: list[EtcdRecord], new: list[EtcdRecord]) -> None:
        new_keys = {each.key for each in new}
        self.deletes += [each for each in old if each.key not in new_keys]
        self.puts += [each for each in new if self._tables.find(each) != each]

    def _rebuild(self, first_chunk: int) -> FoundSegment:
        # No snapshot has the volume's present number, so the segment is in none until `_with_birth` says otherwise.
        parts = self._traces.found[first_chunk]
        found = found_segments.rebuild(self._entry.id, first_chunk, parts, born=self._entry.sn)
        return found._replace(record=self._with_birth(found.record))

    def _is_failed_allocation(self, found: FoundSegment) -> bool:
        """Return whether a segment was never completely allocated, so that no client can have been told of it."""
        return not (found.has_all_chunks or self._has_skipped or self._is_pending(found.record))

    def _may_be_incomplete(self, found: FoundSegment) -> bool:
        """Return whether a skipped copyset may have some of a segment's chunks, or newer allocations of them."""
        segment = found.record
        # An unfinished clone or rollback will allocate all chunks of its segments again.
        if not self._has_skipped or self._is_pending(segment):
            return False
        return (
            not found.has_all_chunks
            or found.was_reallocated
            # An earlier restore may have given up these chunks.
            or _serial(segment) < self._restored_serial
            # The allocation may have failed, and been repeated elsewhere.
            or not self._traces.has_data[segment.first_chunk]
        )

    def _last_allocation(self, segment: SegmentRecord) -> int:
        """Return a number that orders segments by when their chunks were last allocated.

        It is the serial number, or the highest *generation* if chunks were allocated again after an earlier restore.
        Both come from the same counter.
        """
        parts = self._traces.found.get(segment.first_chunk, {}).values()
        return max((generation for part in parts for _, generation in part.generations), default=_serial(segment))

    def _with_birth(self, segment: SegmentRecord) -> SegmentRecord:
        """Return the segment with a `born` that makes it part of the first snapshot after its allocation.

        Snapshots with a number below `born` do not include the segment. `born` is only ever lowered, and stays as it is
        if no snapshot was taken after the allocation.
        """
        first_snapshot = self._snapshots.first_after(_serial(segment))
        return segment if first_snapshot is None else replace(segment, born=min(segment.born, first_snapshot))

    def _is_pending(self, segment: SegmentRecord) -> bool:
        """Return whether a segment was allocated by the volume's unfinished clone or rollback."""
        return self._entry.pending_clone is not None and _serial(segment) >= self._entry.pending_clone.serial

    def _is_current(self, segment: SegmentRecord) -> bool:
        """Return whether no completed clone or rollback has replaced a segment."""
        return _serial(segment) >= self._entry.first_serial

    def _has_data(self, segment: SegmentRecord) -> bool:
        """Return whether a segment has data, or may have some in a skipped copyset."""
        return self._traces.has_data.get(segment.first_chunk) or any(
            (segment.pool, copyset) in self._unreached for copyset in set(segment.copyset_ids())
        )

    def _assign(self, segments: list[SegmentRecord]) -> list[EtcdRecord]:
        """Return the records for the segments of one index, which are given oldest first."""
        records = list[EtcdRecord]()
        used = list[SegmentRecord]()
        for segment in segments:
            if self._is_pending(segment):
                # It gets no record now, because the clone or rollback is repeated, and stores one with the
                # same chunk IDs. That does not happen if the volume was purged, so the segment is freed then.
                if self._entry.status == DELETING:
                    records.append(segment.as_freed())
            elif self._is_current(segment) or self._snapshots.including(_serial(segment)):
                used.append(segment)
            else:
                # Neither the volume nor a snapshot includes it, which the empty range from `born` to `died` expresses.
                # After the restore, the snapshot cleaner discards the data of such a segment, and frees it.
                records.append(HeldSegmentRecord(segment=segment, died=segment.born))
        for _, rivals in groupby(used, self._period_of):
            records += self._choose_among(sorted(rivals, key=self._last_allocation))
        return records

    def _period_of(self, segment: SegmentRecord) -> tuple[bool, int]:
        """Return a value that is equal for the segments that were allocated between the same two rollbacks."""
        return self._is_current(segment), self._snapshots.period_of(_serial(segment))

    def _choose_among(self, rivals: list[SegmentRecord]) -> list[EtcdRecord]:
        """Return the records for the segments that one index got between two rollbacks, which are given oldest first.

        Normally there is only one. An index gets another if an allocation has failed, or if a restore has skipped the
        first. Those with data survive, or else the newest.
        """
        with_data = [each for each in rivals if self._has_data(each)]
        survivors = with_data or rivals[-1:]
        newest = survivors[-1]
        is_current = self._is_current(newest)
        # Unless exactly one has data, it is unknown which of them the writer uses.
        self.is_ambiguous |= is_current and len(rivals) > 1 and len(with_data) != 1

        records: list[EtcdRecord] = [each.as_freed() for each in rivals if each not in survivors]
        for older, successor in pairwise(survivors):
            # No known rollback has replaced the older one's data, so it must not be discarded. `retired` tells the
            # snapshot cleaner that there is nothing left to discard.
            died = min(self._death_of(older), successor.born)
            records.append(HeldSegmentRecord(segment=older, died=died, retired=True))
        records.append(newest if is_current else HeldSegmentRecord(segment=newest, died=self._death_of(newest)))
        return records

    def _death_of(self, segment: SegmentRecord) -> int:
        """Return the snapshot number just after the last snapshot that includes a segment, or `born` if none does."""
        snapshots = self._snapshots.including(_serial(segment))
        return snapshots[-1] + 1 if snapshots else segment.born
