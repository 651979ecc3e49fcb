"""Permanently remove deleted volumes: first their chunks on the chunkservers, then their metadata.

Volumes are purged from the trash after the retention time, or earlier if their space is needed. A volume keeps its
segment records until every copyset has confirmed that the chunks are gone. Every step is idempotent.
A volume is not removed while it has snapshots, or while another volume shares its data.

To *purge* a volume is to mark it as DELETING, after which it cannot be recovered. To *remove* it is to delete its
chunks and records. An *early* purge is one before the retention time; `PoolSpace.early_purges` lists those that are
due, and their space already counts as free. A *tenant* is the namespace or owner to which a volume is charged.

Besides its current segments, a volume may have *held* ones, which a rollback has replaced but snapshots still include,
and *freed* ones, which nothing uses any more. The chunks of all three kinds are deleted.
"""

from __future__ import annotations

from array import array
from collections.abc import Awaitable, Iterable
from functools import partial
from itertools import chain

from curve_storage.aio.pacing import Turnstile, batches
from curve_storage.aio.tasks import gather_all
from curve_storage.errors import CurveError, NotLeader
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_rpc import CopysetCaller
from curve_storage.mds.pool_space import PoolSpace
from curve_storage.mds.state.records import EntryRecord, FreedSegmentRecord, SegmentRecord
from curve_storage.mds.state.store import MAX_CHANGES
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.view import trash
from curve_storage.mds.view.open_pools import OpenPools
from curve_storage.mds.view.reports import DiskState, OnlineState
from curve_storage.mds.volumes.chunk_allocations import chunks_by_copyset
from curve_storage.mds.volumes.facts import FactRecorder
from curve_storage.mds.volumes.namespace import Namespace

CALL_TIMEOUT = 5.0
"""Seconds to wait for a copyset to delete one batch of chunks."""
CHUNKS_PER_CALL = 10_000
"""The most chunks to delete in one call. A chunkserver serves no other request while it handles them."""
FULL_DISK_INTERVAL = 10.0
"""Seconds between two purges for full disks, so that heartbeats report the freed space before the next one."""
SEGMENT_LIMIT_INTERVAL = 30.0


class VolumeGarbageCollector:
    """Purges the trash and removes the volumes that are marked for removal."""

    def __init__(
        self,
        context: MdsContext,
        pools: OpenPools,
        space: PoolSpace,
        caller: CopysetCaller,
        namespace: Namespace,
        facts: FactRecorder,
    ) -> None:
        self._facts = facts
        self._context = context
        self._pools = pools
        self._space = space
        self._caller = caller
        self._namespace = namespace
        # Lets the deletion requests go out one at a time, with pauses for the event loop in between.
        self._turnstile = Turnstile()
        # The error that blocks each pending removal, by volume ID.
        self.blocked: dict[int, str] = {}

    async def run_once(self) -> int:
        """Purge expired volumes, attempt all pending removals, and return the number of volumes removed."""
        # A clock that is far ahead would purge the whole trash, so the time must have been checked against the others.
        if self._context.is_time_trusted() and not self._context.clock.disputed:
            await self._namespace.purge(int(self._context.config.trash_retention * 1000))
        await self._finish_early_purges()
        # The volumes of an abandoned pool are removed without the garbage collector.
        self.blocked = {each: why for each, why in self.blocked.items() if each in self._context.tables.entries}
        done = 0
        for entry in self._context.tables.deleting():
            if self._context.tables.is_removable(entry):
                done += await self._attempt(entry.id, self._remove_volume(entry))
        return done

    async def relieve_full_disks(self) -> None:
        """Purge the oldest volumes in the trash that have data on nearly full disks.

        Each tenant keeps its guaranteed share of the trash.
        """
        context = self._context
        tables = self._context.tables
        for pool in self._pools.block_pools():
            if not self._space.ledger.totals(pool.name).reclaimable:
                continue
            full = [disk for disk in context.members_of_pool(pool) if self._is_about_to_be_full(disk)]
            if not full:
                continue
            # A copyset without a quorum cannot delete anything.
            copysets = {key for disk in full for key in tables.copysets_of[disk] if self._is_available(key)}
            # The disks do not show yet what the removals in progress will free.
            removing = {each.id for each in tables.deleting() if tables.is_removable(each)} - self.blocked.keys()
            if self._have_data_in(copysets, removing):
                continue
            # Try to free MIN_FREE_FRACTION of the full disks' capacity, from volumes that have data on them.
            wanted = int(sum(context.disk_usage(disk)[0] for disk in full) * trash.MIN_FREE_FRACTION)
            capacity = self._space.installed_capacity(pool.name)
            helps = partial(self._have_data_in, copysets)
            self._space.purge_early(
                trash.choose_to_purge(self._space.ledger, pool.name, capacity, wanted, may_purge=helps)[0]
            )
        await self._finish_early_purges()

    async def limit_trashed_segments(self) -> None:
        """Purge nearly empty volumes, such as temporary clones, if the metadata of the trash has grown too large."""
        context = self._context
        for pool in self._pools.block_pools():
            provisionable = int(self._space.installed_capacity(pool.name) * context.config.over_provisioning)
            self._space.purge_early(
                trash.choose_to_limit_segments(self._space.ledger, context.tables, pool.name, provisionable)
            )
        await self._finish_early_purges()

    def _is_about_to_be_full(self, disk: int) -> bool:
        context = self._context
        state = context.monitor.servers.get(disk)
        if state is None or context.monitor.online(disk, context.clock.monotonic()) is not OnlineState.ONLINE:
            return False
        max_used_bytes = state.beat.capacity * (1 - trash.MIN_FREE_FRACTION)
        return state.beat.disk is DiskState.FULL or state.beat.used > max_used_bytes

    def _is_available(self, key: CopysetKey) -> bool:
        context = self._context
        return context.monitor.is_available(context.tables.copysets[key], context.clock.monotonic())

    def _have_data_in(self, copysets: set[CopysetKey], volumes: set[int]) -> bool:
        return any(not copysets.isdisjoint(self._context.tables.segments_of(each).copysets()) for each in volumes)

    async def _finish_early_purges(self) -> None:
        context = self._context
        for volume in sorted(self._space.early_purges):
            entry = context.tables.entries.get(volume)
            # `is_purged` is also true of a volume that has only been chosen, unless it has been recovered since.
            if entry is not None and self._space.ledger.is_purged(entry) and await self._namespace.purge_volume(entry):
                context.on_event("volume_purged_for_space", {"volume": volume, "path": entry.original_path})
            self._space.early_purges.discard(volume)

    async def _attempt(self, volume: int, removal: Awaitable[None]) -> int:
        """Wait for a volume's removal. Return 1 if it succeeds, or record the error in `blocked` and return 0."""
        try:
            await removal
        except NotLeader:
            raise
        except CurveError as error:
            if self.blocked.get(volume) != str(error):
                self._context.on_event("volume_removal_failed_will_retry", {"volume": volume, "why": str(error)})
            self.blocked[volume] = str(error)
            return 0
        self.blocked.pop(volume, None)
        return 1

    async def _remove_volume(self, entry: EntryRecord) -> None:
        tables = self._context.tables
        # The lock waits for the snapshot cleaner, which may be changing these records.
        async with self._context.locks.hold(entry.id):
            segments = tables.segments_of(entry.id).copy()
            freed = [f for f in tables.freed.values() if f.volume == entry.id]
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

    async def _delete_chunks(self, volume: int, owners: Iterable[SegmentRecord | FreedSegmentRecord]) -> None:
        async def delete_from(key: CopysetKey, chunks: array[int]) -> None:
            for start in range(0, len(chunks), CHUNKS_PER_CALL):
                await self._turnstile.wait()
                await self._caller.delete(volume, key, chunks[start : start + CHUNKS_PER_CALL].tolist(), CALL_TIMEOUT)

        by_copyset = await chunks_by_copyset(owners)
        await gather_all([delete_from(key, chunks) for key, chunks in sorted(by_copyset.items())])
