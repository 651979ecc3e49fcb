"""Reconcile a volume's restored metadata with the chunks in the copysets and with what its writer reports.

A chunk identifies its volume and its position in it, and each copyset lists the chunks that are allocated in it. A
segment without data, or one in a copyset that does not respond, cannot be rebuilt completely from that. A live writer
still relies on its segments, so it must either report them in a `WriterClaim` or be fenced.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from curve_storage.mds.restore.inventory import ClusterInventory, VolumeTraces, chunk_predicate
from curve_storage.mds.state.records import (
    DELETING,
    EntryRecord,
    FreedSegmentRecord,
    HeldSegmentRecord,
    SegmentRecord,
    SessionRecord,
    pack_ids,
)
from curve_storage.mds.state.tables import CopysetKey, Tables
from curve_storage.mds.volumes import chunk_ids
from curve_storage.units import CHUNKS_PER_SEGMENT


@dataclass(frozen=True, slots=True)
class WriterClaim:
    """What a client reports about a volume that it has open, so that a restore can recover the volume's metadata.

    Attributes:
        entry: The volume, as the MDS last described it to the client.
        path: The volume's path at that time.
        segments: All segments that the client has requested, if it is a writer.
    """

    session: SessionRecord
    entry: EntryRecord
    path: str
    segments: Sequence[SegmentRecord]


@dataclass(frozen=True, slots=True)
class SegmentLayout:
    """The segment records to store for a volume.

    Attributes:
        segments: New or replaced segments.
        freed: Segments that are out of use. Their chunks are deleted when the volume is removed.
        replaced: The segments among `freed` whose index has a newer segment.
        claimed: The segments that the writer has reported, by first chunk.
        held: The segments that a rollback has replaced.
    """

    segments: list[SegmentRecord]
    freed: list[FreedSegmentRecord]
    replaced: list[SegmentRecord] = field(default_factory=list)
    claimed: dict[int, SegmentRecord] = field(default_factory=dict)
    held: list[HeldSegmentRecord] = field(default_factory=list)


def is_in_use(tables: Tables, volume: int, traces: VolumeTraces) -> bool:
    """Return whether a client may have written to the volume since the backup, or may still be writing to it."""
    entry = tables.entries.get(volume)
    if not volume or traces.deleted or (entry is not None and entry.status == DELETING):
        return False
    if entry is None:
        return bool(traces.chunks) or traces.newest[1] > 0 or bool(traces.cuts)
    written = any(session.write for session in tables.sessions.get(volume, {}).values())
    newer = bool(traces.chunks) or traces.newest > (entry.epoch, entry.generation)
    return newer or written or bool(entry.nodes) or entry.fenced_epoch < entry.epoch


def apply_claim(entry: EntryRecord, claim: WriterClaim) -> EntryRecord:
    """Return the volume's record updated with what its client has reported, so that the session stays valid."""
    session, claimed_entry = claim.session, claim.entry
    # The client could open the volume only after any clone or rollback in the backup was complete.
    entry = entry.without_pending_clone()
    if session.epoch != entry.epoch or not entry.hosts:
        attach_epoch = claimed_entry.attach_epoch if claimed_entry.attach_epoch < session.epoch else 0
        kept = entry.attach_epoch if session.epoch == entry.epoch else 0
        entry = replace(entry, hosts=claimed_entry.hosts if session.write else (), attach_epoch=attach_epoch or kept)
    return replace(
        entry, epoch=session.epoch, generation=session.generation, fenced_epoch=0,
        size=max(entry.size, claimed_entry.size),
        attached_node=claimed_entry.attached_node, read_only_attach=claimed_entry.read_only_attach,
        labels=claimed_entry.labels, shared=claimed_entry.shared,
    )  # fmt: skip


def with_new_epoch(entry: EntryRecord, traces: VolumeTraces, epoch: int) -> EntryRecord:
    """Return the volume's record with a new epoch that fences all writers. Its node may still reopen it."""
    # The volume was attached to an unknown node after the backup.
    if traces.newest[0] > entry.epoch:
        entry = replace(
            entry, attached_node="", read_only_attach=False, shared={}, hosts=(), attach_epoch=traces.newest[0]
        )
    return replace(entry, attach_epoch=entry.attach_epoch or entry.epoch, epoch=epoch, generation=0, fenced_epoch=0)


def layout(
    tables: Tables, volume: int, traces: VolumeTraces, claimed_segments: Sequence[SegmentRecord] = ()
) -> SegmentLayout:
    """Compute the segment records to store for a volume after a restore.

    They are derived from the restored segments, the chunks that copysets hold beyond those, and the segments that the
    volume's writer has reported. If several segments have the same index, the newest is kept, because a rollback
    must have replaced the older ones.
    """
    present = dict(tables.segments_of(volume))
    freed = [each for each in tables.freed.values() if each.volume == volume]
    known = chunk_predicate([*present.values(), *freed, *tables.held_segments(volume), *claimed_segments])
    found = {chunk - chunk % CHUNKS_PER_SEGMENT for chunk in traces.chunks if not known(chunk)}
    latest, replaced = dict(present), []
    rebuilt = [rebuild_segment(volume, first, traces.locate_segment(first)) for first in sorted(found)]
    for segment in (*rebuilt, *claimed_segments):
        other = latest.setdefault(segment.index, segment)
        if other.first_chunk != segment.first_chunk:
            old, latest[segment.index] = sorted((other, segment), key=lambda each: each.first_chunk)
            replaced.append(old)
    new = [segment for index, segment in sorted(latest.items()) if present.get(index) is not segment]
    claimed = {each.first_chunk: each for each in claimed_segments}
    return SegmentLayout(new, [each.as_freed() for each in replaced], replaced, claimed)


def rebuild_segment(volume: int, first: int, chunks: dict[int, CopysetKey]) -> SegmentRecord:
    """Rebuild a segment from the chunks whose copysets are known, assigning the others to the same copysets."""
    used = sorted(set(chunks.values()))
    places = [chunks.get(number, used[number % len(used)])[1] for number in range(CHUNKS_PER_SEGMENT)]
    index = chunk_ids.index_of(first)
    return SegmentRecord(volume=volume, index=index, pool=used[0][0], first_chunk=first, copysets=pack_ids(places))


def unrecorded(tables: Tables, volume: int, claimed: Sequence[SegmentRecord]) -> list[SegmentRecord]:
    """Return those of the segments reported by a volume's writer that are missing from the restored metadata."""
    present = {(each.index, each.first_chunk) for each in tables.segments_of(volume).values()}
    return [each for each in claimed if (each.index, each.first_chunk) not in present]


def were_allocated(inventory: ClusterInventory, volume: int, segments: Sequence[SegmentRecord]) -> bool:
    """Return whether the copysets confirm that segments missing from the metadata were allocated to this volume.

    Chunks in copysets that did not respond cannot be checked, and are accepted.
    """
    if not segments:
        return True
    for segment in segments:
        for chunk, copyset in segment.chunks():
            key = (segment.pool, copyset)
            if key not in inventory.unreached and inventory.allocated.get((key, chunk)) != volume:
                return False
    covered = chunk_predicate([*segments])
    numbers = {chunk // CHUNKS_PER_SEGMENT for each in segments for chunk, _ in each.chunks()}
    others = {owner for number in numbers for owner in inventory.owners.get(number, ())} - {0, volume}
    return not any(covered(chunk) for owner in others for chunk in inventory.volumes[owner].chunks)


def contradicts(tables: Tables, volume: int, claimed_segments: Sequence[SegmentRecord]) -> bool:
    """Return whether the segments that a client reports conflict with the metadata or with another volume's chunks."""
    present = tables.segments_of(volume)
    new = []
    for segment in claimed_segments:
        other = present.get(segment.index)
        if other is None or other.first_chunk < segment.first_chunk:
            new.append(segment)
        elif (other.first_chunk, other.pool, other.copysets) != (segment.first_chunk, segment.pool, segment.copysets):
            return True
    if not new:
        return False
    # The MDS has recorded every segment that it allocated since the restore, so an unknown ID in that range is forged.
    limit = tables.counters.get(chunk_ids.RESTORED_SERIAL)
    if limit is not None and any(chunk_ids.serial_of(each.first_chunk) >= limit for each in new):
        return True
    if any((each.pool, copyset) not in tables.copysets for each in new for copyset in set(each.copyset_ids())):
        return True
    # Chunk IDs encode the segment index, so only segments with the same index can collide.
    indices = {each.index for each in new}
    oldest = min(each.first_chunk for each in new) - CHUNKS_PER_SEGMENT
    recent = (of_one for of_one in tables.segments.values() if of_one.newest_chunk > oldest)
    taken = chunk_predicate([of_one[index] for of_one in recent for index in indices if index in of_one])
    return any(taken(each.first_chunk) or taken(each.first_chunk + CHUNKS_PER_SEGMENT - 1) for each in new)
