"""Discard the data of segments that a volume no longer uses, except for what its snapshots include.

To *retire* a segment is to tell its copysets to do that. It is needed in two cases.

A rollback gives the volume new segments, but its snapshots still need the old ones. An old segment has three states:

    State    Data in the copysets           Record in the MDS
    held     all of it                      `HeldSegmentRecord`
    retired  only what snapshots include    `HeldSegmentRecord` with `retired` set
    freed    none; no snapshot includes it  `FreedSegmentRecord`, so that its empty chunks go with the volume

A volume that is *purged* (deleted permanently, with the status DELETING) remains while snapshots or clones need it. All
of its segments are then retired, which `EntryRecord.retired` records. Once nothing needs the volume, it is *removable*,
and is left to the garbage collector.

`EntryRecord.pending_clone` is set while a clone or a rollback has not yet given the volume all of its new segments.
Nothing is retired while it is set.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from curve_storage.aio.pacing import batches
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_rpc import CopysetCaller
from curve_storage.mds.snapshots.pending_clones import SEGMENTS_PER_ROUND
from curve_storage.mds.state.records import DELETING, SegmentRecord
from curve_storage.mds.state.store import MAX_CHANGES
from curve_storage.mds.volumes.attachment import require_repaired
from curve_storage.mds.volumes.chunk_allocations import chunks_by_copyset
from curve_storage.mds.volumes.facts import FactRecorder
from curve_storage.wire.messages import MessageType, group_id
from curve_storage.wire.snapshots import RetireRequest

_TIMEOUT_SECONDS = 3.0


class SegmentRetirement:
    """Retires and frees segments. Every step can be repeated."""

    def __init__(self, context: MdsContext, caller: CopysetCaller, facts: FactRecorder) -> None:
        self._context = context
        self._tables = context.tables
        self._caller = caller
        self._facts = facts

    async def retire_if_purged(self, volume: int) -> None:
        """Discard the present contents of a purged volume, which remains only for its snapshots and clones."""
        context = self._context
        tables = self._tables
        entry = tables.entries.get(volume)
        if entry is None or entry.status != DELETING or entry.retired or entry.pending_clone:
            return
        # The *facts* are a copy of the volume's records in the copysets, from which a restore of the metadata rebuilds
        # it. They must say that it is purged before its data goes, or a restore would bring it back without that data.
        await self._facts.record(volume, _TIMEOUT_SECONDS)
        await self._retire(volume, tables.segments_of(volume).copy().values())
        async with context.locks.hold(volume):
            if (entry := tables.entries.get(volume)) is not None:
                await context.state.commit(replace(entry, retired=True))

    async def retire_held_segments(self, volume: int) -> None:
        """Retire the segments that rollbacks have replaced, and mark as freed those that no snapshot includes.

        None is freed while the volume is being restored from a backup.
        """
        context = self._context
        tables = self._tables
        entry = tables.entries.get(volume)
        # A rollback that is still pending has not yet replaced all segments, so wait until it is complete.
        if entry is None or entry.pending_clone or volume not in tables.held:
            return
        unretired = [each for each in tables.held[volume].values() if not each.retired]
        # The copysets are asked without the lock, so that one that is down does not block the volume.
        await self._retire(volume, (each.segment for each in unretired))
        async with context.locks.hold(volume):
            entry = tables.entries.get(volume)
            if entry is None or tables.is_removable(entry):
                return
            async for batch in batches(unretired, MAX_CHANGES):
                await context.state.commit(*(replace(each, retired=True) for each in batch))
            # A copyset drops a deleted snapshot's data only when it receives the volume's new list of snapshots, the
            # *cut*. Cuts go to the copysets of current and held segments, but not to those of freed ones. If a segment
            # were freed before the cut had arrived, its copysets could miss the cut and keep that data.
            has_sent_latest_cut = entry.sent_cut_version == entry.cut_version
            # A restore from a backup fills the volume's first segments, which a rollback turns into held ones. They
            # must outlast a flattening, because a rescue can bring back a replica that missed it and still reads them.
            if has_sent_latest_cut and entry.pending_restore is None:
                await self._free_unused(volume)

    async def _free_unused(self, volume: int) -> None:
        """Mark as freed the retired segments that no snapshot includes, not even a deleted one that clones read."""
        tables = self._tables
        # Each segment takes two changes: its held record is deleted, and a record of a freed segment is added.
        async for batch in batches(list(tables.held[volume].values()), MAX_CHANGES // 2):
            snapshot_numbers = tables.snapshots.get(volume, ())
            unused = [held for held in batch if held.retired and not any(map(held.belongs_to, snapshot_numbers))]
            await self._context.state.commit(*(held.segment.as_freed() for held in unused), delete=unused)

    async def _retire(self, volume: int, segments: Iterable[SegmentRecord]) -> None:
        # After a rescue, a copyset's surviving replica may lack snapshots and clones, and would discard their data too.
        # This check, which runs before every attempt, refuses the request until the MDS has sent those again.
        check = require_repaired(self._tables, volume)
        async for batch in batches(segments, SEGMENTS_PER_ROUND):
            chunks = await chunks_by_copyset(batch)
            requests = {key: RetireRequest(group_id(*key), volume, ids.tolist()) for key, ids in chunks.items()}
            await self._caller.request_all(MessageType.RETIRE, requests, _TIMEOUT_SECONDS, check)
