"""Correct one volume's segment records during a restore of the metadata. This module performs no I/O.

`tables` has the records from the backup, which may be outdated. The copysets supply the truth: the volume's *facts*
(the newest copy of its entry and snapshots) and its *traces* (which chunks they have). A copyset is *skipped* if it
does not answer and the administrator has chosen to restore without it.

A segment is identified by the ID of its first chunk. That ID contains its *index*, which is its position in the volume,
and a *serial number*, which increases with each allocation. One index can have had several segments, for example
because a rollback replaces all of them. Each index is handled on its own:

1. Collect its segments: those that are *recorded* in the backup, and those that were *found* in the copysets without a
   trusted record. A record is not trusted if, for example, an earlier restore may have moved its chunks elsewhere.
2. Let `segment_assignment` decide for each whether it belongs to the volume, only to its snapshots (it is *held*), or
   to nothing (it is *freed*).
3. Compare the resulting records with the old ones.

A volume's *entry* is its record. Its `sn` is higher than the numbers of all its snapshots, and a segment is in no
snapshot with a number below the segment's `born`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection

from msgspec.structs import replace

from curve_storage.mds.restore import found_segments
from curve_storage.mds.restore.found_segments import FoundSegment
from curve_storage.mds.restore.inventory import VolumeTraces, find_record
from curve_storage.mds.restore.segment_assignment import SegmentAssigner, serial_of
from curve_storage.mds.restore.snapshot_ranges import SnapshotRanges
from curve_storage.mds.state.records import (
    EtcdRecord,
    FreedSegmentRecord,
    HeldSegmentRecord,
    SegmentRecord,
)
from curve_storage.mds.state.tables import CopysetKey, Tables
from curve_storage.mds.volumes import chunk_ids
from curve_storage.mds.volumes.facts import VolumeFacts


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
        self._restored_serial = restored_serial
        self._assigner = SegmentAssigner(facts.entry, self._snapshots, traces, {*unreached, *tables.lost_copysets})
        # The first chunks of all segments that a copyset has reported, with or without data.
        self._reported = traces.has_data.keys()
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
        """Return whether the backup still says correctly which segments are the volume's and which are only held.

        Two things can make that wrong for an index that has no new segment: a rollback after the backup, which takes
        all segments from the volume, and a snapshot that is older than the backup but missing from it, which may hold
        any of them. `indices` must then return every index.
        """
        entry = self._entry
        old = self._tables.entries.get(entry.id)
        # A rollback sets `pending_clone` when it starts, and `first_serial` when it completes.
        if old is None or (old.first_serial, old.pending_clone) != (entry.first_serial, entry.pending_clone):
            return False
        # The backup can lack a snapshot from before its own time, if an earlier restore skipped the newest facts.
        known = self._tables.snapshots.get(entry.id, ())
        return all(sn in known for sn in self._snapshots.numbers if sn < old.sn)

    def _are_all_records_reported(self) -> bool:
        """Return whether the copysets report exactly as many segments as were recorded or newly found.

        With 10 recorded and 2 found segments, 12 must be reported. With only 11, either a recorded one no longer
        exists, or one is both recorded and found. The counts cannot tell which, so all indices are then examined.
        """
        volume = self._entry.id
        recorded = len(self._tables.segments_of(volume)) + len(self._tables.held.get(volume, ()))
        return len(self._reported) == recorded + len(self._traces.found)

    def place(self, index: int) -> None:
        """Decide what becomes of the segments of one index, and add the changes to `puts` and `deletes`."""
        present = self._tables.segments_of(self._entry.id).get(index)
        held = self._held.get(index, [])
        found = [self._rebuild(first_chunk) for first_chunk in self._found.get(index, ())]
        recorded = [present] if present else []
        recorded += [each.segment for each in held]

        assignment = self._assigner.assign(self._existing_segments(recorded, found))
        failed = [each.record.as_freed() for each in found if self._is_failed_allocation(each)]
        new = [*assignment.records, *failed]

        self.is_ambiguous |= assignment.is_ambiguous or any(each.has_duplicates for each in found)
        self.incomplete |= {each.record.first_chunk for each in found if self._may_be_incomplete(each)}
        self.incomplete -= {each.first_chunk for each in new if isinstance(each, FreedSegmentRecord)}

        old: list[EtcdRecord] = [present, *held] if present else [*held]
        # The backup may list a found segment as freed.
        old += [freed for each in found if (freed := self._tables.find(each.record.as_freed()))]
        self._add_changes(old=old, new=new)

    def _existing_segments(self, recorded: list[SegmentRecord], found: list[FoundSegment]) -> list[SegmentRecord]:
        """Return the segments of one index that exist in the copysets. A found one replaces its recorded version."""
        segments = [self._with_birth(each) for each in recorded if each.first_chunk not in self._traces.found]
        segments += [each.record for each in found if not self._is_failed_allocation(each)]
        # The survivor of a rescued copyset may have missed an allocation, which the rescue then repeats.
        if self._has_skipped or self._tables.rescuing:
            return segments
        # All copysets have answered, so a segment that none has reported does not exist. This happens if the backup is
        # newer than the disks, because all machines were reverted to snapshots. A lost copyset reports nothing, but its
        # segments must stay, or they would read as zeros.
        return [
            each for each in segments if each.first_chunk in self._reported or self._find_lost_chunks(each.first_chunk)
        ]

    def _add_changes(self, *, old: list[EtcdRecord], new: list[EtcdRecord]) -> None:
        new_keys = {each.key for each in new}
        self.deletes += [each for each in old if each.key not in new_keys]
        self.puts += [each for each in new if self._tables.find(each) != each]

    def _rebuild(self, first_chunk: int) -> FoundSegment:
        """Build the record of a found segment from the parts that its copysets have reported."""
        # All snapshots have lower numbers than the volume's `sn`, so the segment starts out in none of them.
        parts = self._traces.found[first_chunk]
        lost = self._find_lost_chunks(first_chunk)
        found = found_segments.rebuild(self._entry.id, first_chunk, parts, born=self._entry.sn, lost=lost)
        return found._replace(record=self._with_birth(found.record))

    def _find_lost_chunks(self, first_chunk: int) -> dict[int, CopysetKey]:
        """Return the lost copysets that the backup's record of a segment names, by the position of the chunk."""
        tables = self._tables
        if not tables.lost_copysets or (record := find_record(tables, self._entry.id, first_chunk)) is None:
            return {}
        keys = ((record.pool, copyset) for copyset in record.copyset_ids())
        return {position: key for position, key in enumerate(keys) if key in tables.lost_copysets}

    def _is_failed_allocation(self, found: FoundSegment) -> bool:
        """Return whether a segment was never completely allocated, so that no client can have been told of it."""
        # The missing chunks may be in a skipped copyset, or be still to come from an unfinished clone or rollback.
        may_lack_chunks = self._has_skipped or self._assigner.is_pending(found.record)
        # Data proves that the allocation was complete, although the survivor of a rescued copyset has missed it.
        if self._tables.rescuing and self._traces.has_data[found.record.first_chunk]:
            return False
        return not found.has_all_chunks and not may_lack_chunks

    def _may_be_incomplete(self, found: FoundSegment) -> bool:
        """Return whether a skipped copyset may have some of a segment's chunks, or newer allocations of them."""
        segment = found.record
        # An unfinished clone or rollback will allocate all chunks of its segments again.
        if not self._has_skipped or self._assigner.is_pending(segment):
            return False
        # An earlier restore may have given up the chunks that were found, and allocated them again elsewhere.
        predates_last_restore = serial_of(segment) < self._restored_serial
        # The allocation of a segment without data may have failed, and been repeated elsewhere.
        is_empty = not self._traces.has_data[segment.first_chunk]
        return not found.has_all_chunks or found.was_reallocated or predates_last_restore or is_empty

    def _with_birth(self, segment: SegmentRecord) -> SegmentRecord:
        """Return the segment with a `born` that makes it part of the first snapshot after its allocation.

        Snapshots with a number below `born` do not include the segment. `born` is only ever lowered, and stays as it is
        if no snapshot was taken after the allocation.
        """
        first_snapshot = self._snapshots.first_after(serial_of(segment))
        return segment if first_snapshot is None else replace(segment, born=min(segment.born, first_snapshot))
