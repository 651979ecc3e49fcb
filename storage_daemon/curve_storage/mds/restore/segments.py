"""Assign the segments in the copysets to a volume and its snapshots. This module performs no I/O.

This is part of restoring the MDS's metadata from a backup, whose segment records (in `tables`) may be outdated. The
copysets supply a volume's *facts*, the newest copy of its entry and snapshots, and its *traces*, which say what chunks
they have. The caller calls `SegmentLayout.place` for each of `SegmentLayout.indices`, and commits the changes.

A segment is in its copysets before a client can learn of it, and its chunk IDs contain its index and a serial number
that increases with each allocation. A clone or rollback replaces all segments of the volume, and the facts record its
serial number. The volume therefore consists of the segments from `EntryRecord.first_serial` on, and a snapshot of those
from its `first_serial` up to its `end_serial`.

An *index* is a position of 1 GiB in the volume, which may have had several segments over time. Each ends up as one of:

- the volume's present segment (`SegmentRecord`);
- a *held* segment, which only the snapshots with a number from `born` up to `died` include (`HeldSegmentRecord`);
- a *freed* segment, which nothing uses (`FreedSegmentRecord`).

A segment is identified by the ID of its first chunk. Each copyset reports its *part* of the segment's chunks, and
`traces.found` has the parts of the segments that the backup lacks or may place wrongly. If an earlier restore has
allocated a chunk again in another copyset, the new chunk has a higher *generation*, and supersedes the old one.

For example, index 0 is allocated with serial number 100, a snapshot is taken with the range 0 to 110, and a rollback
gives the index a new segment with serial number 120, which becomes the volume's `first_serial`. Segment 120 is then the
present one. Segment 100 is held, because the snapshot's range includes it.

A copyset is *skipped* if it does not answer and the administrator has chosen to restore without it. The *cleaner* is
`snapshots.cleaner`, which runs once the restore has finished.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Collection, Mapping
from itertools import groupby, zip_longest

from msgspec.structs import replace

from curve_storage.mds.restore.inventory import VolumeTraces
from curve_storage.mds.state.records import (
    DELETING,
    EtcdRecord,
    FreedSegmentRecord,
    HeldSegmentRecord,
    SegmentRecord,
    pack_ids,
)
from curve_storage.mds.state.tables import CopysetKey, Tables
from curve_storage.mds.volumes import chunk_ids
from curve_storage.mds.volumes.facts import VolumeFacts
from curve_storage.units import CHUNKS_PER_SEGMENT
from curve_storage.wire.inventory import SegmentPart


def _serial(segment: SegmentRecord) -> int:
    return chunk_ids.serial_of(segment.first_chunk)


def _locate(parts: Mapping[CopysetKey, SegmentPart]) -> dict[int, CopysetKey]:
    """Return the copyset in which each allocated chunk of a segment has its highest generation, by its position."""
    claims = []
    for key, part in parts.items():
        generations = dict(part.generations)
        positions = (position for position in range(CHUNKS_PER_SEGMENT) if part.allocated >> position & 1)
        claims += [(generations.get(position, 0), position, key) for position in positions]
    # The claims are sorted by generation, so the highest one for each position comes last and remains.
    return {position: key for _, position, key in sorted(claims)}


class SegmentLayout:
    """Computes how a metadata restore must change a volume's segment records to match what the copysets hold.

    It works on one segment index (a 1 GiB position in the volume) at a time.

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
        unreached: Collection[CopysetKey] | None,
        restored_serial: int = 0,
    ) -> None:
        """Start with no changes.

        Segments with a serial number below `restored_serial` were allocated before the previous restore. `unreached`
        tells whether the reports are complete:

            None       Nothing was skipped. What no copyset reports does not exist.
            empty      All recorded copysets have answered, but skipped chunkservers may hold others.
            not empty  These copysets have not answered.
        """
        self._restored_serial = restored_serial
        self._tables = tables
        self._entry = facts.entry
        self._traces = traces
        self._unreached = unreached
        # The number and the range of serial numbers of each snapshot, oldest first. All three lists are therefore
        # sorted, and can be searched by bisection.
        self._numbers = [each.sn for each in facts.snapshots]
        self._firsts = [each.first_serial for each in facts.snapshots]
        self._ends = [each.end_serial for each in facts.snapshots]
        # By index: the held segments that the metadata has, and the first chunks of those that must be rebuilt.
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
        """Return the positions (segment indices) in the volume whose records the metadata restore may have to change.

        Normally these are the ones at which the copysets report a new or different segment. After a rollback, or if the
        copysets lack a recorded segment, all positions are returned.
        """
        entry = self._entry
        old = self._tables.entries.get(self._entry.id)
        traces = self._traces
        present = self._tables.segments_of(entry.id)
        held = self._tables.held.get(entry.id, ())
        # The existing records remain valid only if no clone or rollback has begun or ended since they were written.
        is_same = old is not None and (old.first_serial, old.pending_clone) == (entry.first_serial, entry.pending_clone)
        # They must also have been written with knowledge of every snapshot that existed by then. That is not so if an
        # earlier restore has skipped the copysets with the newest facts.
        known = self._tables.snapshots.get(entry.id, ())
        is_same &= old is not None and all(sn >= old.sn or sn in known for sn in self._numbers)
        # `has_data` has a key for every segment that the copysets report. The counts match if those are exactly the
        # recorded segments and the new ones. A segment that is both recorded and in `found` is counted twice, which
        # normally just causes all indices to be examined.
        counts_match = len(traces.has_data) == len(present) + len(held) + len(traces.found)
        if is_same and counts_match:
            return sorted(self._found)
        return sorted({*self._found, *self._held, *present})

    def place(self, index: int) -> None:
        """Assign each segment that the volume has ever had at one position to it or its snapshots, or free it.

        The resulting changes of records are added to `puts` and `deletes`.
        """
        tables = self._tables
        held = self._held.get(index, [])
        current = tables.segments_of(self._entry.id).get(index)
        present = [current] if current else []
        found = [self._rebuild(first) for first in self._found.get(index, ())]
        # Start with the recorded segments. Those that the chunkservers have reported replace their records.
        segments = [*present, *(each.segment for each in held)]
        segments = [self._with_birth(each) for each in segments if each.first_chunk not in self._traces.found]
        segments += [each for each, is_usable in found if is_usable]
        if self._unreached is None:
            # All copysets have answered, so a recorded segment that none reports does not exist. This happens if the
            # backup is newer than the disks, because all machines were reverted to snapshots.
            segments = [each for each in segments if each.first_chunk in self._traces.has_data]
        records = self._assign(sorted(segments, key=_serial))
        records += [each.as_freed() for each, is_usable in found if not is_usable]
        self.incomplete.difference_update(each.first_chunk for each in records if isinstance(each, FreedSegmentRecord))
        # Write only the difference between the old and the new records.
        keys = {each.key for each in records}
        recorded = [*present, *held, *(freed for each, _ in found if (freed := tables.find(each.as_freed())))]
        self.deletes += [each for each in recorded if each.key not in keys]
        self.puts += [each for each in records if tables.find(each) != each]

    def _rebuild(self, first: int) -> tuple[SegmentRecord, bool]:
        """Build a segment's record from the parts that the copysets report, and return it with whether it is usable.

        A segment is not usable, and is freed, only if it is certain that no client has learned of it. A usable one is
        added to `incomplete` if a skipped copyset may have some of its chunks, or newer allocations of them.
        """
        parts = self._traces.found[first]
        places = _locate(parts)
        # More allocations than positions mean that some chunk is in two copysets.
        self.is_ambiguous |= sum(each.allocated.bit_count() for each in parts.values()) > len(places)
        # A record must name a copyset for every chunk, even for one that was not found.
        substitute = min(places.values())
        pool, _ = substitute
        copysets = [places.get(position, substitute)[1] for position in range(CHUNKS_PER_SEGMENT)]
        # `born` starts as the volume's present number, which no snapshot includes. `_with_birth` then lowers it.
        segment = SegmentRecord(
            volume=self._entry.id, index=chunk_ids.index_of(first), pool=pool, first_chunk=first,
            copysets=pack_ids(copysets), born=self._entry.sn,
        )  # fmt: skip
        segment = self._with_birth(segment)
        # Even if all chunks were found, a skipped copyset may have a replacement for them. That is possible if they
        # have been allocated again before, if they existed during an earlier restore that may have given them up, or if
        # they have no data, as after an allocation that failed and was repeated elsewhere.
        may_be_outdated = self._unreached is not None and (
            any(each.generations for each in parts.values())
            or _serial(segment) < self._restored_serial
            or not self._traces.has_data[first]
        )
        if len(places) == CHUNKS_PER_SEGMENT and not may_be_outdated:
            return segment, True
        if self._is_pending(segment):
            # The unfinished clone or rollback will allocate the rest.
            return segment, True
        if self._unreached is None:
            # All copysets have answered, so the allocation has failed, and no client was told of the segment.
            return segment, False
        self.incomplete.add(first)
        return segment, True

    def _last_allocation(self, segment: SegmentRecord) -> int:
        """Return the highest generation of a segment's chunks or, if they have none, its serial number.

        Generations and serial numbers come from the same counter, so either tells which allocation is the latest.
        """
        parts = self._traces.found.get(segment.first_chunk, {}).values()
        return max((generation for part in parts for _, generation in part.generations), default=_serial(segment))

    def _with_birth(self, segment: SegmentRecord) -> SegmentRecord:
        """Return the segment with a `born` that makes it part of the first snapshot after its allocation.

        Snapshots with a number below `born` do not include the segment. `born` is only ever lowered, and stays as it is
        if no snapshot was taken after the allocation.
        """
        # `after` is the position of the first snapshot taken after the allocation. The slice is empty if there is none.
        after = bisect_right(self._ends, _serial(segment))
        return replace(segment, born=min([segment.born, *self._numbers[after : after + 1]]))

    def _is_pending(self, segment: SegmentRecord) -> bool:
        """Return whether a segment was allocated by the volume's unfinished clone or rollback."""
        return self._entry.pending_clone is not None and _serial(segment) >= self._entry.pending_clone.serial

    def _is_current(self, segment: SegmentRecord) -> bool:
        """Return whether no completed clone or rollback has replaced a segment."""
        return _serial(segment) >= self._entry.first_serial

    def _snapshots_with(self, segment: SegmentRecord) -> range:
        """Return the positions of the snapshots whose range of serial numbers includes a segment."""
        # These are the snapshots with first_serial <= serial < end_serial.
        return range(bisect_right(self._ends, _serial(segment)), bisect_right(self._firsts, _serial(segment)))

    def _has_data(self, segment: SegmentRecord) -> bool:
        """Return whether a segment has data, or may have some in a skipped copyset."""
        return self._traces.has_data.get(segment.first_chunk) or any(
            (segment.pool, copyset) in (self._unreached or ()) for copyset in set(segment.copyset_ids())
        )

    def _assign(self, segments: list[SegmentRecord]) -> list[EtcdRecord]:
        """Return the records for the segments of one index, which are given oldest first."""
        records = list[EtcdRecord]()
        used = list[SegmentRecord]()
        for segment in segments:
            if self._is_pending(segment):
                # It gets no record now, because the cleaner repeats the clone or rollback, which stores one with the
                # same chunk IDs. That does not happen if the volume was purged, so the segment is freed then.
                if self._entry.status == DELETING:
                    records.append(segment.as_freed())
            elif self._is_current(segment) or self._snapshots_with(segment):
                used.append(segment)
            else:
                # Neither the volume nor a snapshot includes it, which the empty range from `born` to `died` expresses.
                # The cleaner discards the data of such a held segment, and then frees it.
                records.append(HeldSegmentRecord(segment=segment, died=segment.born))
        # A *period* is the time between two rollbacks. An index normally has one segment in each. It gets another only
        # if an allocation has failed, or a restore has skipped the first. Of such *rivals*, those with data are kept,
        # or else the newest. Unless exactly one has data, it is unknown which the writer uses.
        #
        # `stop` counts the snapshots whose `first_serial` is not above the segment's serial number. Only a clone or
        # rollback changes `first_serial`, so rivals have the same count.
        periods = groupby(used, lambda each: (self._is_current(each), self._snapshots_with(each).stop))
        for (is_current, _), group in periods:
            rivals = sorted(group, key=self._last_allocation)
            kept = [each for each in rivals if self._has_data(each)]
            self.is_ambiguous |= is_current and len(rivals) > 1 and len(kept) != 1
            kept = kept or rivals[-1:]
            records += [each.as_freed() for each in rivals if each not in kept]
            records += [self._record(each, successor) for each, successor in zip_longest(kept, kept[1:])]
        return records

    def _record(self, segment: SegmentRecord, successor: SegmentRecord | None) -> EtcdRecord:
        """Return the record of a segment that is kept. `successor` is the next one kept from the same period."""
        if successor is None and self._is_current(segment):
            return segment
        snapshots = self._snapshots_with(segment)
        # A held segment lives until just after the last snapshot that includes it.
        held = HeldSegmentRecord(segment=segment, died=self._numbers[snapshots[-1]] + 1 if snapshots else segment.born)
        # A successor exists only if two rivals may both have data, because a restore has skipped copysets. The older
        # one then ends where its successor begins. No known rollback has replaced its data, so the cleaner must not
        # discard that. The cleaner discards data only in held segments that are not `retired`, so this one is marked as
        # such.
        return held if successor is None else replace(held, died=min(held.died, successor.born), retired=True)
