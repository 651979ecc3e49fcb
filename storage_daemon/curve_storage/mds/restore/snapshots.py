"""Reconcile the restored records of snapshots, clones and rollbacks with the copysets. This module performs no I/O.

The copysets know each volume's latest cut, the chunks that still depend on a source, and all allocated chunks. A newer
segment at the index of an older one can only stem from a rollback (see `Segments`), and its chunk IDs reveal
when that happened. The exception is a segment that an earlier restore has dropped (see `abandoned_segments`).

A segment's *index* is its position in the volume. Its *serial number*, which is part of its chunk IDs, identifies the
allocation, clone or rollback that created it. Later operations have higher serial numbers.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection
from itertools import pairwise

from msgspec.structs import replace

from curve_storage.mds.restore.inventory import ClusterInventory, VolumeTraces
from curve_storage.mds.restore.volumes import SegmentLayout, rebuild_segment
from curve_storage.mds.state import restore_findings
from curve_storage.mds.state.records import (
    NEVER_LIVE,
    EntryRecord,
    EtcdRecord,
    HeldSegmentRecord,
    Origin,
    SegmentRecord,
    SnapshotRecord,
)
from curve_storage.mds.state.tables import CopysetKey, Tables
from curve_storage.mds.volumes import chunk_ids
from curve_storage.units import CHUNKS_PER_SEGMENT

_MAX_NUMBER_LEAD = 1 << 26
"""The largest plausible lead of a snapshot number over the clock, in seconds (about two years).

A writer can raise the number in a copyset. A clone would carry a forged, huge number into the cluster's chunk IDs.
"""

_History = dict[int, list[SegmentRecord]]
"""The segments that a volume has had at each index, oldest first."""


def _serial(segment: SegmentRecord) -> int:
    return chunk_ids.serial_of(segment.first_chunk)


def is_still_pending(entry: EntryRecord, traces: VolumeTraces) -> bool:
    """Return whether the backup shows a clone or rollback in progress, and the volume has not been used since.

    Later writes are recognized by their epoch, so this must be settled before the restore changes `entry.epoch`.
    """
    pending = entry.pending_clone
    return pending is not None and not (
        traces.written >= (entry.epoch, 1)
        or any(cut.sn > entry.sn for cut in traces.cuts.values())
        or any(chunk_ids.serial_of(chunk) > pending.serial for chunk in traces.allocated)
    )


def source_size(tables: Tables, traces: VolumeTraces) -> int:
    """Return the size in bytes of the snapshot, or else the volume, that a clone reads from, or 0 if it is unknown."""
    sources = (
        tables.snapshots.get(each.source_volume, {}).get(each.snapshot) or tables.entries.get(each.source_volume)
        for each in traces.clones
    )
    return max((source.size for source in sources if source is not None), default=0)


def _empty_segments(tables: Tables, entry: EntryRecord, inventory: ClusterInventory) -> list[SegmentRecord]:
    """Return the segments in the backup that an earlier restore may have dropped because they have no data."""
    traces = inventory.volumes.get(entry.id, VolumeTraces())
    if not traces.cuts or is_still_pending(entry, traces):
        return []
    # An empty segment that has replaced another is the evidence of that rollback.
    rolled_back = {each.index for each in tables.held_segments(entry.id)}
    present = tables.segments_of(entry.id).values()
    return [each for each in present if each.index not in rolled_back and inventory.is_empty(each)]


def _allocated_indices(traces: VolumeTraces) -> dict[int, set[int]]:
    """Map the serial number of each operation after the backup to the segment indices that it fully allocated."""
    indices: defaultdict[int, set[int]] = defaultdict(set)
    for first, count in Counter(chunk - chunk % CHUNKS_PER_SEGMENT for chunk in traces.allocated).items():
        if count == CHUNKS_PER_SEGMENT:
            indices[chunk_ids.serial_of(first)].add(chunk_ids.index_of(first))
    return indices


def _serials_in_use(traces: VolumeTraces, first_chunks: Collection[int]) -> set[int]:
    """Return the serial numbers of the given segments, and of those that have data but are not in the backup."""
    return {chunk_ids.serial_of(chunk) for chunk in (*traces.chunks, *first_chunks)}


def abandoned_segments(
    tables: Tables, entry: EntryRecord, inventory: ClusterInventory, claimed: Collection[int]
) -> list[SegmentRecord]:
    """Return the empty segments in the backup that a later allocation has replaced, or a later rollback has skipped.

    A restore drops the empty segments that its backup lacks, but a newer backup can still record them. If that is
    restored later, they would make rollbacks look partial, and their successors look like a rollback. `claimed` has the
    first chunks of the segments that the writer knows.
    """
    empty = {each.index: each for each in _empty_segments(tables, entry, inventory) if each.first_chunk not in claimed}
    if not empty:
        return []
    traces = inventory.volumes[entry.id]
    in_use = _serials_in_use(traces, claimed)
    serial_at = {index: _serial(each) for index, each in tables.segments[entry.id].items()}
    abandoned = []
    # Replay the allocations and rollbacks that the backup lacks, oldest first.
    for serial, indices in sorted(_allocated_indices(traces).items()):
        older = {index for index, other in serial_at.items() if other < serial}
        for index in sorted(_abandoned_indices(indices, older, set(empty), is_in_use=serial in in_use)):
            abandoned.append(empty.pop(index))
            del serial_at[index]
        if serial in in_use:
            for index in indices:
                serial_at.setdefault(index, serial)
    return abandoned


def _abandoned_indices(allocated: set[int], older: set[int], empty: set[int], *, is_in_use: bool) -> set[int]:
    """Return the indices of the `older` segments that the volume no longer had when it got the `allocated` ones."""
    replaced, skipped = older & allocated, older - allocated
    if len(allocated) == 1 and replaced & empty:
        return replaced
    # A rollback without data may have been undone, and then the segments that it has skipped are the evidence.
    if is_in_use and replaced and skipped <= empty:
        return skipped
    return set()


def without_missed_snapshots(tables: Tables, entry: EntryRecord, inventory: ClusterInventory) -> list[SegmentRecord]:
    """Return new records for the empty segments whose copysets lack a snapshot, so that it does not look partial.

    The segments then belong to no existing snapshot. They stay in the volume, because a writer may still know them.
    """
    if not (empty := _empty_segments(tables, entry, inventory)):
        return []
    cuts = inventory.volumes[entry.id].cuts
    live = set(max(cuts.values(), key=lambda cut: cut.version).live)
    current = {key for key, cut in cuts.items() if live.issubset(cut.live)}
    return [
        replace(each, born=max(each.born, max(live) + 1))
        for each in empty
        if live and any((each.pool, number) not in current for number in each.copyset_ids())
    ]


def with_rollbacks(
    tables: Tables, entry: EntryRecord, traces: VolumeTraces, layout: SegmentLayout, *, all_answered: bool
) -> SegmentLayout:
    """Correct the layout of a volume with snapshots, whose replaced segments must be held instead of freed.

    A rollback that reached only some copysets is undone. That can be established only if all copysets have answered.
    """
    if is_still_pending(entry, traces):
        # The cleaner repeats the operation, with the same chunk IDs.
        return SegmentLayout([], [])
    present = dict(tables.segments_of(entry.id))
    history, incomplete = _segment_history(tables, entry.id, traces, layout)
    undone = []
    if all_answered:
        in_use = _serials_in_use(traces, layout.claimed) | {_serial(each) for each in present.values()}
        allocated = _allocated_indices(traces)
        # Not only the latest can be partial: the copysets keep the chunks of one that an earlier restore has undone.
        for serial in sorted(_rollback_serials(history)):
            # An earlier restore may have undone it for skipping a segment whose data has since been discarded.
            skipped = set() if serial in in_use else _skipped_allocations(serial, allocated)
            if _is_partial(serial, history, incomplete, skipped):
                undone += _undo_rollback(serial, history, present)

    held = [HeldSegmentRecord(segment=each, died=NEVER_LIVE) for each in undone]
    cloned = _rollback_serials(history) | {chunk_ids.serial_of(each.first_chunk) for each in traces.clones}
    current = []
    for index, segments in sorted(history.items()):
        dated = [_with_birth(each) if _serial(each) in cloned else each for each in segments]
        held += [HeldSegmentRecord(segment=old, died=new.born) for old, new in pairwise(dated)]
        if dated and dated[-1] != present.get(index):
            current.append(dated[-1])
    replaced = {each.first_chunk for each in layout.replaced}
    freed = [each for each in layout.freed if each.first_chunk not in replaced]
    return SegmentLayout(current, freed, held=held)


def _rollback_serials(history: _History) -> set[int]:
    """Return the serial numbers of the segments that have replaced another."""
    return {_serial(each) for segments in history.values() for each in segments[1:]}


def _created_by(serial: int, history: _History) -> list[SegmentRecord]:
    return [each for segments in history.values() for each in segments if _serial(each) == serial]


def _skipped_allocations(serial: int, allocated: dict[int, set[int]]) -> set[int]:
    """Return the indices that were allocated before a rollback, but not by it."""
    earlier = {index for other, indices in allocated.items() if other < serial for index in indices}
    return earlier - allocated.get(serial, set())


def _is_partial(serial: int, history: _History, incomplete: set[int], skipped: set[int]) -> bool:
    """Return whether a rollback was interrupted before it had replaced every segment of the volume."""
    created = _created_by(serial, history)
    older = {index for index, segments in history.items() if segments and _serial(segments[0]) < serial}
    missing = (older | skipped) - {each.index for each in created}
    return bool(missing) or any(each.first_chunk in incomplete for each in created)


def _undo_rollback(serial: int, history: _History, present: dict[int, SegmentRecord]) -> list[SegmentRecord]:
    """Undo an interrupted rollback in `history`, and return the segments that this removes.

    Segments in `present`, which is the volume's layout in the backup, are kept.
    """
    undone = [each for each in _created_by(serial, history) if each != present.get(each.index)]
    for segment in undone:
        history[segment.index].remove(segment)
    return undone


def _with_birth(segment: SegmentRecord) -> SegmentRecord:
    """Return a copy of a cloned segment with `born` set, so that older snapshots do not include it."""
    return replace(segment, born=max(segment.born, chunk_ids.birth_of(_serial(segment))))


def _segment_history(
    tables: Tables, volume: int, traces: VolumeTraces, layout: SegmentLayout
) -> tuple[_History, set[int]]:
    """Return the segments of each index, oldest first, and the first chunks of those that are only partly allocated."""
    recorded = {each.first_chunk: each for each in tables.segments_of(volume).values()}
    found = {each.first_chunk: each for each in (*layout.replaced, *layout.segments)} | recorded
    oldest = {found[first].index: first for first in sorted(found, reverse=True)}
    allocated = {each - each % CHUNKS_PER_SEGMENT for each in traces.allocated}
    incomplete = set()
    for first in allocated - recorded.keys() - tables.held.get(volume, {}).keys():
        copysets = traces.locate_segment(first)
        segment = rebuild_segment(volume, first, copysets)
        # A segment without data matters only if it has replaced another. Otherwise its allocation may have failed.
        if first in found or first > oldest.get(segment.index, first):
            found[first] = layout.claimed.get(first, segment)
            if len(copysets) < CHUNKS_PER_SEGMENT:
                incomplete.add(first)
    history: defaultdict[int, list[SegmentRecord]] = defaultdict(list)
    for first in sorted(found):
        history[found[first].index].append(found[first])
    return history, incomplete


def has_rollback(tables: Tables, entry: EntryRecord) -> bool:
    """Return whether a volume has a rollback in progress, or still stores segments left over from one.

    An earlier restore of another backup may have settled that rollback differently, which the copysets do not record.
    """
    # A new clone is pending too, but has no snapshots yet.
    return bool(tables.held.get(entry.id) or (entry.pending_clone and tables.snapshots.get(entry.id)))


def reconcile(
    tables: Tables, entry: EntryRecord, traces: VolumeTraces, unreached: Collection[CopysetKey], now_ms: int
) -> list[EtcdRecord]:
    """Return the changed records of a volume and its snapshots. Its segments must have been recovered already.

    Snapshots that were deleted after the backup become hidden, and the cleaner removes them when nothing uses them.
    """
    known, live = tables.snapshots.get(entry.id, {}), surviving_snapshots(tables, entry.id, traces, unreached)
    found = [
        SnapshotRecord(
            volume=entry.id, sn=sn, name=f"found-{sn}", size=entry.size, created_ms=min(sn * 1000, now_ms),
            hidden=sn not in live, readable=sn in live,
        )
        for sn in sorted((live | traces.cloned_snapshots) - known.keys())
    ]  # fmt: skip
    records: list[EtcdRecord] = [_updated_entry(entry, traces, now_ms // 1000 + _MAX_NUMBER_LEAD)]
    if count := sum(not each.hidden for each in found):
        records.append(restore_findings.snapshots_found(entry.id, tables.path(entry), count))
    deleted = [replace(each, hidden=True, readable=False) for sn, each in known.items() if sn not in live]
    return [*records, *found, *deleted]


def surviving_snapshots(
    tables: Tables, volume: int, traces: VolumeTraces, unreached: Collection[CopysetKey]
) -> set[int]:
    """Return the numbers of the snapshots that were completely taken and have not been deleted."""
    if traces.deleted:
        return set()
    known = tables.snapshots.get(volume, {})
    newest = max(traces.cuts.values(), key=lambda cut: cut.version, default=None)
    if newest is None or not newest.version:
        return set(known)

    def is_complete(sn: int) -> bool:
        segments = tables.segments_at(volume, sn).values()
        copysets = {(each.pool, copyset) for each in segments for copyset in each.copyset_ids()}
        return all(key in traces.cuts and sn in traces.cuts[key].live for key in copysets if key not in unreached)

    kept = {sn for sn in known if sn in newest.live or sn >= newest.sn}
    return kept | {sn for sn in newest.live if sn not in known and is_complete(sn)}


def _updated_entry(entry: EntryRecord, traces: VolumeTraces, sn_limit: int) -> EntryRecord:
    """Return the volume with numbers that no copyset exceeds, with its sources, and with a pending cut."""
    if not is_still_pending(entry, traces):
        entry = entry.without_pending_clone()
    sources = sorted({*entry.sources, *((each.source_volume, each.snapshot) for each in traces.clones)})
    numbers = (cut.sn if cut.sn <= sn_limit else max(cut.live, default=0) + 1 for cut in traces.cuts.values())
    origins = (Origin(volume, sn, f"volume {volume}") for volume, sn in sources if volume != entry.id)
    return replace(
        entry,
        sn=max([entry.sn, *numbers]),
        # Exceed the lost metadata too, which is one version ahead of the copysets after a snapshot is taken.
        cut_version=max([entry.cut_version, *(cut.version for cut in traces.cuts.values())]) + 2,
        sources=tuple(sources),
        origin=entry.origin or next(origins, None),
    )
