"""Complete the background work of snapshots and clones. Every step is derived from the records and can be repeated.

The work on one volume has these steps, each of which can enable the next:

1. Carry out a clone or rollback that was committed but interrupted (`pending_clone`).
2. Release the *hidden* snapshots, which users have deleted, as far as the clones that share their data allow.
3. Send the *cut*, the volume's list of snapshots, to its copysets. They drop the data of a snapshot that is missing
   from it. A cut is outstanding while `sent_cut_version` differs from `cut_version`.
4. *Retire* the segments that a rollback has replaced (*held* ones), or all if the volume was deleted permanently
   (*purged*). This discards their data, except for what snapshots include.
5. Continue to *flatten* the volume, which copies the data that it shares with its source.

A permanently deleted volume that nothing needs any more is *removable*, and is left to the garbage collector.

`tables.changed_layered` is the work list. The tables add a clone, or a volume that has had snapshots or has held
segments, whenever its records change, or those of one of its clones. The cleaner removes it when nothing is left to do.
"""

from curve_storage.aio.pacing import batches
from curve_storage.aio.tasks import gather_all
from curve_storage.errors import CurveError, NotLeader
from curve_storage.mds.context import MdsContext
from curve_storage.mds.snapshots.flattening import Flattening
from curve_storage.mds.snapshots.pending_clones import PendingClones
from curve_storage.mds.snapshots.registry import Snapshots
from curve_storage.mds.snapshots.retirement import SegmentRetirement
from curve_storage.mds.state import restore_findings
from curve_storage.mds.state.records import EntryRecord
from curve_storage.mds.volumes.cuts import Cuts

INTERVAL_SECONDS = 1.0
_TIMEOUT_SECONDS = 3.0
_CONCURRENT_VOLUMES = 16


class SnapshotCleaner:
    """Carries out the background work of snapshots and clones.

    Attributes:
        blocked: The error that blocks the work on each volume, by volume ID.
    """

    def __init__(
        self,
        context: MdsContext,
        cuts: Cuts,
        snapshots: Snapshots,
        pending_clones: PendingClones,
        retirement: SegmentRetirement,
        flattening: Flattening,
    ) -> None:
        self._context = context
        self._tables = context.tables
        self._cuts = cuts
        self._snapshots = snapshots
        self._pending_clones = pending_clones
        self._retirement = retirement
        self._flattening = flattening
        self.blocked: dict[int, str] = {}

    async def run_once(self) -> None:
        # The records may lack the newest snapshots while the metadata is being restored from a backup, and afterwards
        # if they were recorded on lost disks. A cut would then delete those snapshots.
        if self._tables.restore is not None or restore_findings.may_miss_data(self._tables):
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
            # Data that snapshots or clones still need is not unfinished work. When they are deleted or flattened,
            # this volume returns to the work list.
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
        """Take one volume through the five steps."""
        entries = self._tables.entries
        await self._pending_clones.complete(volume, _TIMEOUT_SECONDS)
        async with self._context.locks.hold(volume):
            if volume not in entries or self._tables.is_removable(entries[volume]):
                return
            await self._snapshots.release_hidden(volume)
        await self._cuts.synchronize(volume, _TIMEOUT_SECONDS)
        await self._retirement.retire_held_segments(volume)
        await self._retirement.retire_if_purged(volume)
        if (entry := entries.get(volume)) and entry.flattening and not entry.pending_clone:
            await self._flattening.advance(entry, _TIMEOUT_SECONDS)
