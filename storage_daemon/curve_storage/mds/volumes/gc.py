"""Remove purged volumes: first their chunks on the chunkservers, then their metadata.

A volume is *purged* when it leaves the trash permanently. It becomes *removable* once users see no snapshot of it, and
no other volume shares its data. Hidden snapshots, such as one that only its own rollback needs, are removed with it. It
keeps its segment records until every copyset has confirmed that the chunks are gone, and every step is idempotent.

Besides its current segments, a volume may have *held* ones, which a rollback has replaced, and *freed* ones, which
nothing uses any more. The chunks of all three kinds are deleted.
"""

from array import array
from collections.abc import Iterable
from itertools import chain

from curve_storage.aio.pacing import Turnstile, batches
from curve_storage.aio.tasks import gather_all
from curve_storage.errors import CurveError, NotLeader
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_rpc import CopysetCaller
from curve_storage.mds.state.records import EntryRecord, FreedSegmentRecord, SegmentRecord
from curve_storage.mds.state.store import MAX_CHANGES
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.volumes.chunk_allocations import chunks_by_copyset
from curve_storage.mds.volumes.facts import FactRecorder
from curve_storage.mds.volumes.purging import TrashPurger

CALL_TIMEOUT = 5.0
"""Seconds to wait for a copyset to delete one batch of chunks."""
CHUNKS_PER_CALL = 10_000
"""The most chunks to delete in one call. A chunkserver serves no other request while it handles them."""


class VolumeGarbageCollector:
    """Purges the trash and removes the volumes that are marked for removal."""

    def __init__(
        self,
        context: MdsContext,
        caller: CopysetCaller,
        purger: TrashPurger,
        facts: FactRecorder,
    ) -> None:
        self._context = context
        self._caller = caller
        self._purger = purger
        self._facts = facts
        # Lets the deletion requests go out one at a time, with pauses for the event loop in between.
        self._turnstile = Turnstile()
        # The error that blocks each pending removal, by volume ID.
        self.blocked: dict[int, str] = {}

    async def run_once(self) -> int:
        """Purge expired volumes, attempt all pending removals, and return the number of volumes removed."""
        await self._purger.purge_due()
        removed = 0
        for entry in self._context.tables.deleting():
            if self._context.tables.is_removable(entry) and await self._try_to_remove(entry):
                removed += 1
        return removed

    async def relieve_full_disks(self) -> None:
        """Purge volumes in the trash that have data on nearly full disks, unless removals are about to free those."""
        await self._purger.relieve_full_disks(blocked_removals=self.blocked)

    async def _try_to_remove(self, entry: EntryRecord) -> bool:
        """Remove a volume and return True, or record the error in `blocked` and return False."""
        volume = entry.id
        try:
            await self._remove_volume(entry)
        except NotLeader:
            raise
        except CurveError as error:
            if self.blocked.get(volume) != str(error):
                self._context.on_event("volume_removal_failed_will_retry", {"volume": volume, "why": str(error)})
            self.blocked[volume] = str(error)
            return False
        self.blocked.pop(volume, None)
        return True

    async def _remove_volume(self, entry: EntryRecord) -> None:
        tables = self._context.tables
        # The lock waits for the background task that cleans up after snapshots, which may be changing these records.
        async with self._context.locks.hold(entry.id):
            segments = tables.segments_of(entry.id).copy()
            freed = [each for each in tables.freed.values() if each.volume == entry.id]
        await self._delete_chunks(entry.id, chain(segments.values(), freed, tables.held_segments(entry.id)))
        others = [*freed, *tables.held.get(entry.id, {}).values(), *tables.snapshots_of(entry.id)]
        async for records in batches(chain(segments.values(), others), MAX_CHANGES):
            await self._context.state.commit(delete=records)
        # The copysets' copy of the volume's record (its facts) is deleted first, so that a restore of the metadata does
        # not bring the volume back. The record in etcd goes last, so that an interrupted removal is repeated.
        async with self._context.locks.hold(entry.id), self._facts.removal(entry.id, CALL_TIMEOUT):
            present = self._context.tables.entries.get(entry.id)
            if present is not None:
                # Sessions that do not fit into the transaction are left to expire.
                sessions = list(self._context.tables.sessions.get(entry.id, {}).values())[: MAX_CHANGES - 1]
                await self._context.state.commit(delete=[present, *sessions])
        self._context.on_event("volume_removed", {"volume": entry.id, "path": entry.original_path})

    async def _delete_chunks(self, volume: int, segments: Iterable[SegmentRecord | FreedSegmentRecord]) -> None:
        async def delete_from(key: CopysetKey, chunks: array[int]) -> None:
            for start in range(0, len(chunks), CHUNKS_PER_CALL):
                await self._turnstile.wait()
                await self._caller.delete(volume, key, chunks[start : start + CHUNKS_PER_CALL].tolist(), CALL_TIMEOUT)

        by_copyset = await chunks_by_copyset(segments)
        await gather_all([delete_from(key, chunks) for key, chunks in sorted(by_copyset.items())])
