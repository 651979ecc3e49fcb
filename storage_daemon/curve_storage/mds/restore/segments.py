"""Correct one volume's segment records during a restore of the metadata. This module performs no I/O.

`tables` has the records from the backup, which may be outdated. The copysets supply the truth: the volume's *facts*
(the newest copy of its entry and snapshots) and its *traces* (which chunks they have). `losses` tells what they
may lack.

A segment is identified by the ID of its first chunk. That ID contains its *index*, which is its position in the volume,
and a *serial number*, which increases with each allocation. One index can have had several segments, for example
because a rollback replaces all of them. Each index is handled on its own:

1. Collect its segments: those that are *recorded* in the backup, and those that were *found* in the copysets without a
   trusted record. A record is not trusted if, for example, it names a lost copyset.
2. Let `segment_assignment` decide for each whether it belongs to the volume, only to its snapshots (it is *held*), or
   to nothing (it is *freed*).
3. Compare the resulting records with the old ones.

A volume's *entry* is its record. Its `sn` is higher than the numbers of all its snapshots, and a segment is in no
snapshot with a number below the segment's `born`.

`losses` matters if disks were declared lost:

- `trusts_absence` says that a chunk which no copyset reports does not exist. If it is false, nothing is freed for
  being unreported, because a lost disk may have had it.
- A pool has a *gap* if one of its copysets has no surviving replica. `gaps` names a lost copyset for each such pool.
  The chunks of a found segment that nobody reports are assigned to that copyset, so that they count as lost data.
"""

from collections import defaultdict

from msgspec.structs import replace

from curve_storage.mds.restore import found_segments
from curve_storage.mds.restore.found_segments import FoundSegment
from curve_storage.mds.restore.inventory import VolumeTraces, find_record
from curve_storage.mds.restore.losses import Losses
from curve_storage.mds.restore.segment_assignment import SegmentAssigner, serial_of
from curve_storage.mds.restore.snapshot_ranges import SnapshotRanges
from curve_storage.mds.state.records import (
    EtcdRecord,
    HeldSegmentRecord,
    LostCopysetRecord,
    SegmentRecord,
)
from curve_storage.mds.state.tables import CopysetKey, Tables
from curve_storage.mds.volumes import chunk_ids
from curve_storage.mds.volumes.facts import VolumeFacts
from curve_storage.units import CHUNKS_PER_SEGMENT


class SegmentLayout:
    """Computes how a metadata restore must change a volume's segment records to match what the copysets hold.

    The caller calls `place` for each of `indices`, and then commits `deletes` and `puts`.

    Attributes:
        puts: The records to store.
        deletes: The records to delete first.
        lacks_chunks: A segment was kept although a copyset that answers lacks its chunks.
        is_ambiguous: The writer may know other chunks than were chosen: an index has several segments without data,
            or a chunk is in two copysets.
    """

    def __init__(self, tables: Tables, facts: VolumeFacts, traces: VolumeTraces, losses: Losses) -> None:
        self._tables = tables
        self._entry = facts.entry
        self._snapshots = SnapshotRanges(facts.snapshots)
        self._traces = traces
        self._losses = losses
        lost = {*tables.lost_copysets, *losses.gaps.values()}
        self._assigner = SegmentAssigner(facts.entry, self._snapshots, traces, lost)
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
        self.lacks_chunks = False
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
        # The backup can lack a snapshot from before its own time, if an earlier restore missed the newest facts.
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
        partial = {each.record.first_chunk for each in found if not each.has_all_chunks}
        for record in assignment.records:
            segment = record.segment if isinstance(record, HeldSegmentRecord) else record
            if isinstance(segment, SegmentRecord):
                self.lacks_chunks |= segment.first_chunk in partial or self._is_unreported(segment)
                self._record_gap(segment)

        old: list[EtcdRecord] = [present, *held] if present else [*held]
        # The backup may list a found segment as freed.
        old += [freed for each in found if (freed := self._tables.find(each.record.as_freed()))]
        self._add_changes(old=old, new=new)

    def _existing_segments(self, recorded: list[SegmentRecord], found: list[FoundSegment]) -> list[SegmentRecord]:
        """Return the segments of one index that exist in the copysets. A found one replaces its recorded version."""
        segments = [self._with_birth(each) for each in recorded if each.first_chunk not in self._traces.found]
        segments += [each.record for each in found if not self._is_failed_allocation(each)]
        # A recorded segment that no copyset reports is dropped, as when the disks were reverted to a time before the
        # backup. If disks are lost, it stays, because they may have had it.
        return [each for each in segments if each.first_chunk in self._reported or not self._losses.trusts_absence]

    def _is_unreported(self, segment: SegmentRecord) -> bool:
        """Return whether no copyset has reported a segment, although not all of its copysets are lost."""
        keys = ((segment.pool, copyset) for copyset in segment.copyset_ids())
        return segment.first_chunk not in self._reported and any(key not in self._tables.lost_copysets for key in keys)

    def _record_gap(self, segment: SegmentRecord) -> None:
        """Add a record for the lost copyset in which a segment's missing chunks were placed, if it has none."""
        gap = self._losses.gaps.get(segment.pool)
        if gap is None or gap in self._tables.lost_copysets or gap[1] not in segment.copyset_ids():
            return
        # It goes first, so that no stored segment names a copyset without a record.
        if (record := LostCopysetRecord(pool=gap[0], id=gap[1])) not in self.puts[:1]:
            self.puts.insert(0, record)

    def _add_changes(self, *, old: list[EtcdRecord], new: list[EtcdRecord]) -> None:
        new_keys = {each.key for each in new}
        self.deletes += [each for each in old if each.key not in new_keys]
        self.puts += [each for each in new if self._tables.find(each) != each]

    def _rebuild(self, first_chunk: int) -> FoundSegment:
        """Build the record of a found segment from the parts that its copysets have reported."""
        # The keys of `parts` are the (pool, copyset) of the copysets that have reported chunks of the segment.
        parts = self._traces.found[first_chunk]
        pool, _ = min(parts)
        gap = self._losses.gaps.get(pool)
        lost = dict.fromkeys(range(CHUNKS_PER_SEGMENT), gap) if gap else {}
        lost |= self._find_lost_chunks(first_chunk)
        # All snapshots have lower numbers than the volume's `sn`, so the segment starts out in none of them.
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
        # The missing chunks of an unfinished clone or rollback are still to come.
        return self._losses.trusts_absence and not found.has_all_chunks and not self._assigner.is_pending(found.record)

    def _with_birth(self, segment: SegmentRecord) -> SegmentRecord:
        """Return the segment with a `born` that makes it part of the first snapshot after its allocation.

        Snapshots with a number below `born` do not include the segment. `born` is only ever lowered, and stays as it is
        if no snapshot was taken after the allocation.
        """
        first_snapshot = self._snapshots.first_after(serial_of(segment))
        return segment if first_snapshot is None else replace(segment, born=min(segment.born, first_snapshot))
