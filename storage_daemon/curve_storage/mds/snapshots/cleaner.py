"""Complete the background work of snapshots and clones. Every step is derived from the records and can be repeated.

A *cut* is the list of a volume's snapshots that its copysets are sent (`volumes.cuts`). They drop the data of a
snapshot that is missing from it. A cut is outstanding while `sent_cut_version` differs from `cut_version`. A *hidden*
snapshot is one that users do not see, and that exists only for the volumes that share its data.

`pending_clone` marks a clone or rollback that has been committed, but not yet carried out in the copysets.

A rollback gives the volume new segments, but its snapshots still need the old ones. An old segment has three states:

    State    Data in the copysets           Record in the MDS
    held     all of it                      a held record
    retired  only what snapshots include    a held record with `retired` set
    freed    none; no snapshot includes it  a freed record, so that its chunks are deleted with the volume

A *purged* volume was deleted permanently (status DELETING). While snapshots or clones need it, its current segments are
retired too, which `entry.retired` records. After that it is *removable*, and is left to `volumes.gc`.

`tables.changed_layered` is the work list. The tables add a clone or a volume that has had snapshots whenever its
records change, or those of one of its clones. The cleaner removes it when nothing is left to do.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from curve_storage.aio.pacing import batches
from curve_storage.aio.tasks import gather_all
from curve_storage.errors import CurveError, NotLeader
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_rpc import CopysetCaller
from curve_storage.mds.snapshots.clones import SEGMENTS_PER_ROUND, Clones
from curve_storage.mds.snapshots.registry import Snapshots
from curve_storage.mds.state import restore_findings
from curve_storage.mds.state.records import DELETING, EntryRecord, SegmentRecord
from curve_storage.mds.state.store import MAX_CHANGES
from curve_storage.mds.volumes.chunk_allocations import chunks_by_copyset
from curve_storage.mds.volumes.cuts import Cuts
from curve_storage.mds.volumes.facts import FactRecorder
from curve_storage.wire.messages import MessageType, group_id
from curve_storage.wire.snapshots import RetireRequest

INTERVAL_SECONDS = 1.0
_TIMEOUT_SECONDS = 3.0
_CONCURRENT_VOLUMES = 16


class SnapshotCleaner:
    """Carries out the background work of snapshots and clones.

    It completes interrupted clones, sends changed lists of snapshots to the copysets, advances the copying that makes
    clones independent (flattening), and frees what no snapshot uses.

    Attributes:
        blocked: The error that blocks the work on each volume, by volume ID.
    """

    def __init__(
        self,
        context: MdsContext,
        caller: CopysetCaller,
        cuts: Cuts,
        facts: FactRecorder,
        snapshots: Snapshots,
        clones: Clones,
    ) -> None:
        self._context = context
        self._tables = context.tables
        self._caller = caller
        self._cuts = cuts
        self._facts = facts
        self._snapshots = snapshots
        self._clones = clones
        self.blocked: dict[int, str] = {}

    async def run_once(self) -> None:
        # The records may lack the newest snapshots while the metadata is being restored from a backup, and afterwards
        # if the restore has skipped copysets that did not answer. A cut would then delete those snapshots.
        if self._tables.restore is not None or restore_findings.has_skipped(self._tables):
            return
        # Hidden snapshots can last for years, so a volume is examined only after a change, or while it has work left.
        async for volumes in batches(sorted({*self._tables.changed_layered, *self.blocked}), _CONCURRENT_VOLUMES):
            await gather_all([self._attempt(volume) for volume in volumes])

    def _is_unfinished(self, entry: EntryRecord | None) -> bool:
        if entry is None or self._tables.is_removable(entry):
            return False
        return bool(entry.pending_clone or entry.flattening or entry.sent_cut_version != entry.cut_version)

    async def _attempt(self, volume: int) -> None:
        """Do the work of one volume. If some is left or an error occurs, the next run examines the volume again."""
        tables = self._tables
        is_done = False
        # The volume leaves the work list before the work, so that a change during the work puts it back.
        tables.changed_layered.discard(volume)
        try:
            if volume in tables.entries and not tables.is_removable(tables.entries[volume]):
                await self._clean(volume)
            # Hidden snapshots and held segments are not unfinished work. They wait until a snapshot is deleted, or a
            # clone is flattened or removed. Each of those events puts this volume back on the work list.
            is_done = not self._is_unfinished(tables.entries.get(volume))
        except NotLeader:
            raise
        except CurveError as error:
            if self.blocked.get(volume) != str(error):
                self._context.on_event("snapshot_cleanup_failed_will_retry", {"volume": volume, "why": str(error)})
            self.blocked[volume] = str(error)
        else:
            self.blocked.pop(volume, None)
        finally:
            if not is_done:
                tables.changed_layered.add(volume)

    async def _clean(self, volume: int) -> None:
        """Advance one volume through all kinds of work, in the order in which each enables the next.

        A completed clone may let a hidden snapshot go. That changes the cut, and held segments are freed only after the
        cut has been sent.
        """
        entries = self._tables.entries
        await self._clones.complete(volume, _TIMEOUT_SECONDS)
        async with self._context.locks.hold(volume):
            if volume not in entries or self._tables.is_removable(entries[volume]):
                return
            await self._snapshots.release_hidden(volume)
        await self._cuts.synchronize(volume, _TIMEOUT_SECONDS)
        await self._free_held_segments(volume)
        await self._retire_if_purged(volume)
        if (entry := entries.get(volume)) and entry.flattening and not entry.pending_clone:
            await self._clones.continue_flattening(entry, _TIMEOUT_SECONDS)

    async def _retire_if_purged(self, volume: int) -> None:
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

    async def _free_held_segments(self, volume: int) -> None:
        """Retire the segments that rollbacks have replaced, and mark as freed those that no snapshot includes."""
        context = self._context
        tables = self._tables
        entry = tables.entries.get(volume)
        # A rollback that is still pending has not yet replaced all segments, so wait until it is complete.
        if entry is None or entry.pending_clone or volume not in tables.held:
            return
        new = [each for each in tables.held[volume].values() if not each.retired]
        # The copysets are asked without the lock, so that one that is down does not block the volume.
        await self._retire(volume, (each.segment for each in new))
        async with context.locks.hold(volume):
            entry = tables.entries.get(volume)
            if entry is None or tables.is_removable(entry):
                return
            async for batch in batches(new, MAX_CHANGES):
                await context.state.commit(*(replace(each, retired=True) for each in batch))
            # It is the cut that makes a copyset drop a deleted snapshot's data. Cuts go to the copysets of current and
            # held segments, but not to those of freed ones. A segment is therefore freed only after the cut is sent.
            if entry.sent_cut_version == entry.cut_version:
                # Each segment takes two changes: its held record is deleted, and a record of a freed segment is added.
                async for batch in batches(list(tables.held[volume].values()), MAX_CHANGES // 2):
                    # These are the snapshots' numbers. Hidden ones count too, because clones share their data.
                    snapshots = tables.snapshots.get(volume, ())
                    unused = [held for held in batch if held.retired and not any(map(held.belongs_to, snapshots))]
                    await context.state.commit(*(held.segment.as_freed() for held in unused), delete=unused)

    async def _retire(self, volume: int, segments: Iterable[SegmentRecord]) -> None:
        async for batch in batches(segments, SEGMENTS_PER_ROUND):
            chunks = await chunks_by_copyset(batch)
            requests = {key: RetireRequest(group_id(*key), volume, ids.tolist()) for key, ids in chunks.items()}
            await self._caller.request_all(MessageType.RETIRE, requests, _TIMEOUT_SECONDS)
