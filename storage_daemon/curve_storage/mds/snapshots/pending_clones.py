"""Carry out clones and rollbacks in the copysets.

Both are the same operation: the volume gets new segments in the copysets of a snapshot's segments, and their chunks
start with the snapshot's contents. The segments that a rollback replaces are *held* for the snapshots that include
them.

The operation takes effect when `EntryRecord.pending_clone` is committed. No client can open the volume until `complete`
has carried it out. Every step can be repeated, which a background task does after a crash or an error.

`sn` is a snapshot number. A volume's own `sn` is the number that its writes carry, and is above those of all its
snapshots. A segment belongs to the snapshots from the number at which it was `born` until the one at which it `died`.
A *cut* is the versioned message that tells the copysets a volume's `sn` and its list of snapshots.

A copyset is *rescued* if it continues from a minority of its replicas, and *lost* if it has none left. A lost one gets
an empty *successor*. When an administrator *accepts* a volume's loss, its segments name the successor instead.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import groupby

from msgspec.structs import replace

from curve_storage.aio.pacing import batches
from curve_storage.aio.tasks import gather_all
from curve_storage.errors import SnapshotGone
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_rpc import CopysetCaller
from curve_storage.mds.state.records import (
    DELETING,
    EntryRecord,
    EtcdRecord,
    HeldSegmentRecord,
    PendingClone,
    SegmentRecord,
    SnapshotRecord,
)
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.view.lost_data import with_successors
from curve_storage.mds.volumes import chunk_ids
from curve_storage.mds.volumes.attachment import Attachments, require_repaired
from curve_storage.mds.volumes.chunk_allocations import ChunkAllocations
from curve_storage.mds.volumes.cuts import Cuts
from curve_storage.mds.volumes.facts import FactRecorder
from curve_storage.wire.messages import MessageType, group_id
from curve_storage.wire.snapshots import CloneRequest

SEGMENTS_PER_ROUND = 256
"""How many segments are cloned or retired at a time. This bounds the work of one command on a chunkserver.

To *retire* a segment is to discard the data that no snapshot includes.
"""


async def with_pending_clone(context: MdsContext, entry: EntryRecord, snapshot: SnapshotRecord) -> EntryRecord:
    """Return a volume with a pending clone of, or rollback to, a snapshot. The caller stores it.

    One reserved number, `serial`, determines the chunk IDs of all new segments and the `sn` at which they are born. A
    repeated `complete` therefore arrives at the same segments.
    """
    # No existing snapshot may include the new segments. If a volume with `sn` 9 is rolled back to snapshot 4, they must
    # be born at 9 or later. For a new clone of snapshot 4, that is 5 or later.
    serial = await chunk_ids.reserve_for_clone(context, min_sn=max(entry.sn, snapshot.sn + 1))
    return replace(
        entry,
        pending_clone=PendingClone(snapshot.volume, snapshot.sn, serial),
        sources=tuple(sorted({*entry.sources, (snapshot.volume, snapshot.sn)})),
        sn=chunk_ids.sn_of_clone(serial),
        cut_version=context.next_version(entry.cut_version),
    )


class PendingClones:
    """Completes the clones and rollbacks that have been committed.

    Attributes:
        reserved_bytes: For each new clone that has no segments yet, by path, the bytes that it will take on each disk.
    """

    def __init__(
        self,
        context: MdsContext,
        caller: CopysetCaller,
        attachments: Attachments,
        allocations: ChunkAllocations,
        cuts: Cuts,
        facts: FactRecorder,
    ) -> None:
        self._context = context
        self._tables = context.tables
        self._caller = caller
        self._attachments = attachments
        self._allocations = allocations
        self._cuts = cuts
        self._facts = facts
        self.reserved_bytes: dict[str, Counter[int]] = {}

    async def complete(self, volume: int, timeout: float) -> None:
        """Carry out the volume's pending clone or rollback, if it has one."""
        context = self._context
        tables = self._tables
        timeout = min(timeout, context.config.fence_timeout)
        async with context.locks.hold(volume):
            entry = tables.entries.get(volume)
            if entry is None or (pending := entry.pending_clone) is None or entry.status == DELETING:
                return
            # The copysets keep a copy of the volume's records, its *facts*, for a restore of the metadata. It must have
            # `pending_clone` before any chunk changes, so that a restore completes the operation.
            await self._facts.record(volume, timeout)
            # In a rollback, the copysets must reject the former writers before the old segments are replaced.
            entry = await self._attachments.fence(entry, timeout)
            sources = tables.segments_at(pending.volume, pending.sn)
            async for indices in batches(sorted({*tables.segments_of(volume), *sources})):
                await context.state.commit_in_batches(self._new_segments(volume, pending, sources, indices))
            # The stored segments now count against the disks, so the reservation is no longer needed.
            self.reserved_bytes.pop(tables.path(entry), None)
            segments = tables.segments_of(volume).copy()
            await self._prepare_copysets(entry, timeout)
            await self._create_chunks(volume, pending, sources, segments, timeout)
            # The clone lacks whatever a rescue has taken from its source, so it is reported until that is accepted.
            if (source := tables.entries.get(pending.volume)) is not None:
                entry = replace(entry, rescued_ms=max(entry.rescued_ms, source.rescued_ms))
            await context.state.commit(replace(entry.without_pending_clone(), sent_cut_version=entry.cut_version))

    async def repeat_last(self, entry: EntryRecord, timeout: float) -> None:
        """Send a volume's last clone or rollback to the copysets that are being rescued, which may have missed it.

        Chunks that have been cloned are not changed. The copysets must have the source's cut.
        """
        if entry.last_source is None or entry.last_source not in entry.sources:
            return
        done = PendingClone(*entry.last_source, entry.first_serial)
        sources = self._tables.segments_at(done.volume, done.sn)
        present = self._tables.segments_of(entry.id)

        async def send(key: CopysetKey, request: CloneRequest) -> None:
            # The successor of a lost copyset has neither the snapshot nor any data to clone.
            with suppress(SnapshotGone):
                await self._caller.request_all(MessageType.CLONE, {key: request}, timeout)

        async for indices in batches(sorted(sources), SEGMENTS_PER_ROUND):
            # Use the copysets that the clone's own segments name. If the source's loss has been accepted but not the
            # clone's, the source's segments name a successor, in which the clone must get no chunks.
            placed = (replace(sources[each], copysets=present[each].copysets) for each in indices if each in present)
            requests = _clone_requests(entry.id, done, placed)
            await gather_all([send(key, each) for key, each in requests.items() if key in self._tables.rescuing])

    async def _prepare_copysets(self, entry: EntryRecord, timeout: float) -> None:
        """Send a volume's epoch, key and cut to its copysets. Those that are new to it need them before its chunks."""
        copysets = self._tables.copysets_with_layers(entry.id)
        # Epoch 1 is the first, and has no earlier writer to reject.
        if entry.epoch > 1:
            await self._caller.fence(entry.id, entry.epoch, copysets, timeout)
        await self._facts.send_key(entry, copysets, timeout)
        await self._cuts.send(self._cuts.current(entry), copysets, timeout)

    async def _create_chunks(
        self,
        volume: int,
        pending: PendingClone,
        sources: Mapping[int, SegmentRecord],
        segments: Mapping[int, SegmentRecord],
        timeout: float,
    ) -> None:
        """Create the chunks of the new `segments`: as clones where the snapshot has `sources`, and otherwise empty."""
        # This refuses the requests while a rescued copyset may still lack the source's snapshots.
        check = require_repaired(self._tables, pending.volume)
        async for indices in batches(sorted(sources), SEGMENTS_PER_ROUND):
            requests = _clone_requests(volume, pending, (sources[index] for index in indices))
            await self._caller.request_all(MessageType.CLONE, requests, timeout, check)
        # A restore of the metadata that interrupts the operation may go on without a copyset, and assign its chunks to
        # others. If it returns, those chunks exist twice. The one with the higher *generation* is valid. The
        # restore has therefore raised `pending.generation` from 0, and all chunks are allocated again with it.
        was_restored = pending.generation > 0
        to_allocate = (segments[index] for index in segments if was_restored or index not in sources)
        await self._allocations.announce(volume, to_allocate, timeout, generation=pending.generation)

    def _new_segments(
        self, volume: int, pending: PendingClone, sources: Mapping[int, SegmentRecord], indices: list[int]
    ) -> list[EtcdRecord]:
        """Return the missing records of these segments, in an order in which any prefix can be committed.

        In a rollback, a segment that the snapshot lacks is replaced by an empty one in the same copysets, or in their
        successors if they are lost.
        """
        present = self._tables.segments_of(volume)
        born = chunk_ids.sn_of_clone(pending.serial)
        records: list[EtcdRecord] = []
        for index in indices:
            template = sources.get(index) or with_successors(self._tables, present[index])
            first = chunk_ids.first_chunk(pending.serial, index)
            if (old := present.get(index)) is not None:
                # Skip a segment that an earlier attempt has replaced. Any other is recorded as held before it is
                # overwritten, so that a crash in between cannot lose it.
                if old.first_chunk == first:
                    continue
                records.append(HeldSegmentRecord(segment=old, died=born))
            records.append(replace(template, volume=volume, first_chunk=first, born=born))
        return records


def _clone_requests(
    volume: int, pending: PendingClone, sources: Iterable[SegmentRecord]
) -> dict[CopysetKey, CloneRequest]:
    """Return the request for each copyset, which lists ranges as (first new chunk, count, first source chunk)."""
    ranges: defaultdict[CopysetKey, list[tuple[int, int, int]]] = defaultdict(list)
    for source in sources:
        first = chunk_ids.first_chunk(pending.serial, source.index)
        position = 0
        for copyset, run in groupby(source.copyset_ids()):
            count = len(list(run))
            ranges[source.pool, copyset].append((first + position, count, source.first_chunk + position))
            position += count
    born = chunk_ids.sn_of_clone(pending.serial)
    return {key: CloneRequest(group_id(*key), volume, born, pending.volume, pending.sn, ranges[key]) for key in ranges}
