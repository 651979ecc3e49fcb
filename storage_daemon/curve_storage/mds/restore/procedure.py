"""Bring the metadata that was restored from a backup up to date, so that it can be served.

1. Wait for chunkserver reports. Unknown chunkservers are registered, and leaders report the current members. The
   wait lasts for as long as the silent chunkservers could hold a whole copyset that the backup lacks.
2. Collect the inventory of every copyset, and advance the counters past every ID that may have been issued since the
   backup.
3. Accept claims for one session TTL, and for as long as they keep arriving. In a claim, a client describes the volume
   that it has open, including its segments. Each claimed volume is served immediately.
4. Give each volume that was in use but was not claimed a new epoch, and fence it in every copyset in which it has
   been allocated a chunk. Only then is the inventory of its chunks final.
5. Delete the `RestoreRecord`.

Every step is idempotent, and a new leadership term starts again from step 1.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import nullcontext, suppress
from itertools import islice

from msgspec.structs import replace

from curve_storage.aio.pacing import Turnstile
from curve_storage.aio.tasks import gather_all
from curve_storage.errors import CurveError, Fenced, InvalidArgument, NotFound, NotLeader, Unavailable
from curve_storage.feature_level import LEVEL
from curve_storage.mds import health
from curve_storage.mds.context import DEFAULT_POOLSET, MdsContext
from curve_storage.mds.copyset_rpc import CopysetCaller
from curve_storage.mds.restore import filesystems, inventory, pools, snapshots, volumes
from curve_storage.mds.restore.inventory import ClusterInventory, VolumeTraces
from curve_storage.mds.restore.volumes import WriterClaim
from curve_storage.mds.state import restore_findings
from curve_storage.mds.state.records import (
    BLOCK,
    DELETING,
    TRASH_ID,
    CounterRecord,
    EntryRecord,
    EtcdRecord,
    LevelRecord,
    SegmentRecord,
)
from curve_storage.mds.state.store import MAX_CHANGES
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.topology.metadata_version import STAMP, STAMP_JUMP, MetadataVersionGuard
from curve_storage.mds.view.builder import RETIRED
from curve_storage.mds.volumes import chunk_ids, paths
from curve_storage.mds.volumes.chunk_allocations import ChunkAllocations
from curve_storage.mds.volumes.namespace import Namespace
from curve_storage.mds.volumes.sessions import Sessions
from curve_storage.objectstore.api import VOLUME_LABEL
from curve_storage.rpc.overload import MAX_STRETCH
from curve_storage.units import SEGMENT_SIZE

_POLL_INTERVAL = 0.25
MAX_PENDING_CLAIMS = 64
"""The maximum number of claims in progress. Further clients are told to try again later."""
_CONCURRENT_FENCES = 8
"""The number of volumes that are fenced at a time."""
_UNSEEN_IDS = 1000
"""The number of chunkserver and pool IDs to skip, in case some were issued after the highest one that is seen."""
_STAMPS_PER_MS = 1 << 12
"""The factor that converts wall time in milliseconds into the metadata version (stamp) to use after a restore.

The result exceeds any version that a cluster can have reached, even with a `STAMP_JUMP` in every leadership term.
"""


class RestoreProcedure:
    """Brings metadata that was restored from a backup up to date with the chunkservers and the running clients.

    It runs the steps in the module docstring, and processes claims, in which clients describe the volumes that they
    have open. `wait_for_leadership` blocks while it is uncertain whether this MDS is still the leader.
    """

    def __init__(
        self,
        context: MdsContext,
        caller: CopysetCaller,
        version_guard: MetadataVersionGuard,
        namespace: Namespace,
        sessions: Sessions,
        allocations: ChunkAllocations,
        wait_for_leadership: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._wait_for_leadership = wait_for_leadership
        self._context = context
        self._caller = caller
        self._version_guard = version_guard
        self._namespace = namespace
        self._sessions = sessions
        self._allocations = allocations
        self._inventory = ClusterInventory()
        self._silent: list[int] = []
        """The chunkservers that may hold copysets of which nothing is known; see `pools.silent_chunkservers`."""
        self._inventory_ready = asyncio.Event()
        self._completed: set[int] = set()
        """The IDs of the volumes whose metadata is fully recovered, so that they can be served during the restore."""
        self._naming = asyncio.Lock()
        self._claim_deadline = 0.0
        self._progress_at = 0.0
        """When the wait for claims began, or when a further volume was last claimed."""
        self._pending_claims = 0
        self._turnstile = Turnstile()

    @property
    def running(self) -> bool:
        return self._context.tables.restore is not None

    def extend_deadlines(self, seconds: float) -> None:
        """Give clients `seconds` more to claim their open volumes, because this MDS rejected requests for that long."""
        self._claim_deadline += seconds
        self._progress_at += seconds

    def allow_for_overload(self) -> None:
        """Keep accepting claims if a writer is missing, because its calls may not be getting through."""
        if self.running and self._inventory_ready.is_set() and any(self._find_unclaimed()):
            self._await_more_claims()

    async def run(self) -> None:
        """Run the restore, retrying after errors, until it is complete or the term ends."""
        while self.running and self._context.state.refusal is None:
            try:
                await self.begin()
                self._claim_deadline = self._context.clock.monotonic() + self._context.config.session_ttl
                await self._sleep_until(lambda: self._claim_deadline)
                await self.end()
            except NotLeader:
                return
            except CurveError as error:
                self._context.restore_status = f"retrying after an error: {error}"
                self._context.on_event("restore_failed_will_retry", {"why": str(error)})
                await asyncio.sleep(1.0)

    async def _sleep_until(self, until: Callable[[], float]) -> None:
        """Sleep until the monotonic time that `until` returns.

        A period of uncertain leadership extends the deadline only when it ends, so wait for that before each check.
        """
        while True:
            if self._wait_for_leadership is not None:
                await self._wait_for_leadership()
            if (left := until() - self._context.clock.monotonic()) <= 0:
                return
            await asyncio.sleep(left + _POLL_INTERVAL)

    async def begin(self) -> None:
        """Run the first half of the restore: collect the contents of all copysets and advance the ID counters.

        From then on, clients can claim the volumes that they have open.
        """
        await self._await_chunkservers()
        self._inventory = await self._take_inventory()
        await self._raise_counters()
        await self._raise_level()
        self._progress_at = self._context.clock.monotonic()
        self._inventory_ready.set()
        self._context.restore_status = "waiting for writers to claim their volumes"

    async def end(self) -> None:
        """Run the second half of the restore: fence volumes that no client has claimed, and resume service."""
        while unclaimed := sorted(self._find_unclaimed()):
            await self._fence_unclaimed(unclaimed)
        await self._finish()

    # ---- Chunkservers and copysets

    async def _await_chunkservers(self) -> None:
        """Wait for chunkserver reports, and record the pools and copysets that they reveal.

        This always takes the whole grace period, because the number of chunkservers is unknown.
        """
        context = self._context
        context.restore_status = "waiting for chunkservers to report"
        await self._sleep_until(lambda: context.monitor.started + context.config.heartbeat.grace)
        while True:
            async with context.topology_lock:
                await context.state.commit_in_batches(pools.recover_records(context.tables, context.monitor))
            leaderless = pools.unrecorded(context.tables, context.monitor)
            self._silent = pools.silent_chunkservers(
                context.tables, context.monitor, *self._version_guard.latest_topology()
            )
            if not (leaderless or self._silent) or self._skips_unreachable():
                return
            if leaderless:
                await self._wait_for(dict.fromkeys(leaderless, "no leader"))
                continue
            context.restore_status = (
                f"waiting for chunkservers {_ids(self._silent)}, which may hold copysets that were added after the "
                "backup. Start them. If they are permanently lost or were retired: curve metadata restore --in-place "
                "--skip-unreachable"
            )
            await asyncio.sleep(_POLL_INTERVAL)

    def _skips_unreachable(self) -> bool:
        return self._context.tables.restore is not None and self._context.tables.restore.skip_unreachable

    async def _wait_for(self, copysets: dict[CopysetKey, str]) -> None:
        self._context.restore_status = (
            f"waiting for the inventory of copysets {_names(sorted(copysets))} ({copysets[min(copysets)]}). Start "
            "their chunkservers. If a majority of them is permanently lost: curve metadata restore --in-place "
            "--skip-unreachable"
        )
        await asyncio.sleep(_POLL_INTERVAL)

    async def _take_inventory(self) -> ClusterInventory:
        context, cluster_inventory = self._context, ClusterInventory()
        keys = sorted(context.tables.copysets)
        while True:
            await inventory.collect(context.tables, self._caller, keys, cluster_inventory)
            keys = sorted(cluster_inventory.unreached)
            if not keys or self._skips_unreachable():
                return cluster_inventory
            await self._wait_for(cluster_inventory.unreached)

    async def _raise_counters(self) -> None:
        """Advance the ID counters past the highest IDs in the inventory.

        Counters whose IDs may have left no trace also advance to a value derived from the wall time. A second restore
        of the same backup thereby skips the IDs that were issued after the first.
        """
        context, cluster_inventory = self._context, self._inventory
        tables, now = context.tables, context.next_epoch(0)
        chunks = (chunk for each in cluster_inventory.volumes.values() for chunk in (*each.chunks, *each.allocated))
        serial = chunk_ids.serial_of(max(chunks, default=0))
        seen = {
            "entry": (max(cluster_inventory.volumes, default=0), STAMP_JUMP, now * 1000),
            chunk_ids.SERIAL: (serial, STAMP_JUMP, (now << 5) + STAMP_JUMP),
            "filesystem": (max((each.filesystem for _, each in cluster_inventory.partitions), default=0), 1, now),
            "chunkserver": (max([0, *tables.chunkservers, *tables.copysets_of]), _UNSEEN_IDS, 0),
            "pool": (max((key[0] for key in context.monitor.holders), default=0), _UNSEEN_IDS, 0),
        }
        for name, (highest, margin, by_time) in seen.items():
            await context.state.skip(name, max(max(highest, tables.counters.get(name, 0)) + margin, by_time))
        await context.state.skip(chunk_ids.RESTORED_SERIAL, tables.counters[chunk_ids.SERIAL])

    async def _raise_level(self) -> None:
        """Raise the restored feature level to the one that the copysets have already reached."""
        level = min(LEVEL, self._inventory.level)
        if level > self._context.tables.level:
            await self._context.state.commit(LevelRecord(level=level))

    # ---- Volumes

    def serves(self, volume: int) -> bool:
        """Return whether a restore is running but has already recovered this volume's metadata, so it can be served."""
        return self.running and volume in self._completed

    def wants_claim(self, volume: int, session: str) -> bool:
        """Return whether the client must describe its open volume (send a claim) before its session is renewed.

        A restore uses claims to recover what changed after the backup. A client that was cut off during the whole
        restore may still claim afterwards, if it had written nothing by then.
        """
        tables = self._context.tables
        if self.running:
            return volume not in self._completed or self._is_newer(volume, session)
        if tables.cluster is None or not tables.cluster.restored_ms or not self._is_newer(volume, session):
            return False
        # The client's access token does not prove its generation. Generations follow the wall time, so one that is
        # later than the restore is forged.
        return self._sessions.parse(tables.entries[volume], session).generation < tables.cluster.restored_ms // 1000

    def _is_newer(self, volume: int, session: str) -> bool:
        entry = self._context.tables.entries.get(volume)
        if entry is None:
            return False
        parsed = self._sessions.parse(entry, session)
        return parsed.write and (parsed.epoch, parsed.generation) > (entry.epoch, entry.generation)

    def admit_claim(self) -> None:
        """Raise Unavailable if a client should not send its claim yet, because too many are in progress.

        A claim is large. Those that wait until their clients give up would be sent and validated again and again.
        """
        if self._pending_claims >= MAX_PENDING_CLAIMS:
            self._await_more_claims()
            raise Unavailable("the metadata is being restored, and many writers are waiting", todo="Retry the request")

    def _await_more_claims(self) -> None:
        """Accept claims for another half session TTL, because thousands of them take longer than a TTL.

        If no further volume is claimed, the wait ends after `MAX_STRETCH` TTLs.
        """
        now, ttl = self._context.clock.monotonic(), self._context.config.session_ttl
        self._claim_deadline = max(self._claim_deadline, min(now + ttl / 2, self._progress_at + MAX_STRETCH * ttl))

    async def claim(self, claim: WriterClaim, timeout: float) -> None:
        """Recover a volume's metadata from a claim: the description sent by a client that has the volume open.

        The claim must have passed `validate_claim`.

        Raises:
            Fenced: The client is not the volume's latest writer, or the segments are not the volume's.
            NotFound: The volume was deleted.
            Unavailable: The claim cannot be processed yet.
        """
        self._pending_claims += 1
        try:
            await self._claim(claim, timeout)
        finally:
            self._pending_claims -= 1

    async def _claim(self, claim: WriterClaim, timeout: float) -> None:
        context, session = self._context, claim.session
        if self.running and not self._inventory_ready.is_set():
            with suppress(TimeoutError):
                await asyncio.wait_for(self._inventory_ready.wait(), timeout)
        # Many claims may have waited for the inventory.
        await self._turnstile.wait()
        async with context.locks.hold(session.volume):
            if not self.wants_claim(session.volume, session.id):
                return
            if self.running and not (
                self._inventory_ready.is_set() and (session.write or claim.entry.read_only_attach)
            ):
                raise self._version_guard.restore_in_progress_error()
            traces = self._inventory.volumes.get(session.volume, VolumeTraces())
            entry = context.tables.entries.get(session.volume)
            if traces.deleted or (entry is not None and (entry.status == DELETING or entry.directory)):
                raise NotFound("the volume was deleted", where=claim.path)
            newest = max(traces.newest, (entry.epoch, entry.generation) if entry is not None else (0, 0))
            older = (session.epoch, session.generation) < newest
            if older or not await self._owns_segments(claim):
                raise Fenced(
                    "the metadata was restored, and this client is not the volume's last writer",
                    where=claim.path,
                    todo="Reopen the volume on the node that should use it",
                )
            is_first = session.volume not in self._completed
            await self._apply_claim(entry, claim, traces)
        if is_first:
            self._progress_at = context.clock.monotonic()
            self._await_more_claims()
        context.on_event("volume_claimed", {"volume": session.volume, "epoch": session.epoch})

    async def _owns_segments(self, claim: WriterClaim) -> bool:
        """Return whether the metadata and the copysets agree that the segments a client claims belong to its volume.

        Raises:
            Unavailable: A copyset that must be checked does not respond.
        """
        tables, volume = self._context.tables, claim.session.volume
        if volumes.contradicts(tables, volume, claim.segments):
            return False
        new, cluster_inventory = volumes.unrecorded(tables, volume, claim.segments), self._inventory
        if new and not self.running:
            cluster_inventory = ClusterInventory()
            keys = {(segment.pool, copyset) for segment in new for copyset in segment.copyset_ids()}
            await inventory.collect(tables, self._caller, sorted(keys), cluster_inventory)
            if cluster_inventory.unreached:
                raise Unavailable(
                    "cannot verify the claimed segments: "
                    f"copysets {_names(sorted(cluster_inventory.unreached))} do not respond",
                    where=claim.path,
                    todo="Start their chunkservers",
                )
            if volumes.contradicts(tables, volume, claim.segments):  # The records may have changed in the meantime.
                return False
        return volumes.were_allocated(cluster_inventory, volume, new)

    async def _apply_claim(self, entry: EntryRecord | None, claim: WriterClaim, traces: VolumeTraces) -> None:
        context, volume = self._context, claim.session.volume
        # Store the segments first, because the client is not asked to claim again once its session is recorded.
        if not self.running:
            late = volumes.layout(context.tables, volume, traces, claim.segments)
            await self._allocations.announce(volume, late.segments, context.config.fence_timeout)
            await context.state.commit_in_batches([*late.freed, *late.segments])
        # Claims of volumes that keep their place are committed concurrently.
        async with self._naming if entry is None or entry.parent == TRASH_ID else nullcontext():
            more: list[EtcdRecord] = []
            if entry is None:
                entry, path = await self._assign_path(replace(claim.entry, hosts=(), attach_epoch=0), claim.path)
                more.append(restore_findings.volume_found(volume, path, claimed=True))
            # The volume was recovered from the trash after the backup.
            elif entry.parent == TRASH_ID:
                entry, _ = await self._assign_path(entry, claim.path)
            entry = volumes.apply_claim(entry, claim)
            await context.state.commit(entry, claim.session, *more)
        if entry.shared:
            entry = await self._end_shared_sessions(entry)
        await self._reconcile_empty_segments(volume, claim.segments)
        await self._store_segments(entry, traces, claim.segments)
        self._completed.add(volume)

    async def _end_shared_sessions(self, entry: EntryRecord) -> EntryRecord:
        """Start a new epoch of a shared volume with the same owner, so that all its nodes forget their segments.

        A reader may know segments that the owner has not claimed. Their unwritten chunks may now be placed in other
        copysets, and the reader would miss the writes to them.
        """
        entry = replace(entry, epoch=self._context.next_epoch(entry.epoch), generation=0, attach_epoch=0)
        await self._sessions.commit_epoch(entry)
        await self._fence(entry)
        return entry

    async def _assign_path(self, entry: EntryRecord, path: str) -> tuple[EntryRecord, str]:
        """Place a volume at `path` if that is free, or else in /lost+found. The caller must hold `_naming`."""
        for wanted in (
            path,
            f"{restore_findings.LOST_AND_FOUND}/{entry.id}",
            f"{restore_findings.LOST_AND_FOUND}-{entry.id}",
        ):
            with suppress(InvalidArgument):
                names = paths.split_new(wanted)
                if self._namespace.lookup(names) is None:
                    parent = await self._namespace.resolve_parent(names, True, entry.owner)
                    return replace(entry, parent=parent.id, name=names[-1], original_path="", deleted_ms=0), wanted
        raise Unavailable(
            f"cannot restore volume {entry.id}: no path is free to place it at", where=restore_findings.LOST_AND_FOUND
        )

    async def _reconcile_empty_segments(self, volume: int, claimed_segments: Sequence[SegmentRecord] = ()) -> None:
        """Free the volume's `abandoned_segments`, and take other empty ones out of the snapshots that missed them."""
        # A volume that is being served may have been written since the inventory was taken.
        if volume in self._completed:
            return
        tables, claimed = self._context.tables, {each.first_chunk for each in claimed_segments}
        for segment in snapshots.abandoned_segments(tables, tables.entries[volume], self._inventory, claimed):
            await self._context.state.commit(segment.as_freed(), delete=[segment])
        await self._context.state.commit_in_batches(
            snapshots.without_missed_snapshots(tables, tables.entries[volume], self._inventory)
        )

    async def _store_segments(
        self, entry: EntryRecord, traces: VolumeTraces, claimed_segments: Sequence[SegmentRecord] = ()
    ) -> None:
        """Store the segments and snapshots of a volume, as recovered from the copysets and from its writer.

        The caller must hold the volume's lock. Notices for the administrator (findings) are stored before the segments,
        because a repeated run would not detect them again.
        """
        context = self._context
        layout = volumes.layout(context.tables, entry.id, traces, claimed_segments)
        unreached = self._inventory.unreached
        if traces.cuts:
            layout = snapshots.with_rollbacks(context.tables, entry, traces, layout, all_answered=not unreached)
        path, records = context.tables.path(entry), list[EtcdRecord]()
        last = max((segment.index * SEGMENT_SIZE for segment in layout.segments), default=-1)
        if last >= entry.size:
            if (restore_findings.VOLUME, entry.id) not in context.tables.findings and entry.status != DELETING:
                records.append(restore_findings.volume_grown(entry.id, path, last + SEGMENT_SIZE))
            records.append(replace(entry, size=last + SEGMENT_SIZE))
        # The unwritten chunks of a segment that no writer has claimed may now be in other copysets than before.
        claimed = {segment.first_chunk for segment in claimed_segments}
        rebuilt = [segment for segment in layout.segments if segment.first_chunk not in claimed]
        await self._allocations.announce(entry.id, rebuilt, context.config.fence_timeout)
        await context.state.commit_in_batches([*records, *layout.freed, *layout.held, *layout.segments])
        if entry.sn or traces.cuts:
            entry = context.tables.entries[entry.id]
            await context.state.commit_in_batches(
                snapshots.reconcile(context.tables, entry, traces, unreached, context.now_ms())
            )

    def _find_unclaimed(self) -> Iterator[int]:
        tables, traces = self._context.tables, self._inventory.volumes
        every = {*traces, *(entry.id for entry in tables.entries.values() if not entry.directory)} - self._completed
        return (volume for volume in every if volumes.is_in_use(tables, volume, traces.get(volume, VolumeTraces())))

    async def _fence_unclaimed(self, unclaimed: list[int]) -> None:
        """Fence the volumes that were in use but that no client has claimed, and recover their segments.

        The copysets are queried again after the fencing, because only then can no more chunks be written.
        """
        context = self._context
        context.restore_status = f"fencing {len(unclaimed)} volumes that no writer has claimed"
        ended = [entry for volume in unclaimed if (entry := await self._start_new_epoch(volume)) is not None]
        if not ended:
            return
        for start in range(0, len(ended), _CONCURRENT_FENCES):
            await gather_all([self._fence(entry) for entry in ended[start : start + _CONCURRENT_FENCES]])
        self._inventory = await self._take_inventory()
        for entry in ended:
            async with context.locks.hold(entry.id):
                await self._reconcile_empty_segments(entry.id)
                await self._store_segments(context.tables.entries[entry.id], self._inventory.volumes[entry.id])
                await context.state.commit(replace(context.tables.entries[entry.id], fenced_epoch=entry.epoch))
                self._completed.add(entry.id)

    async def _start_new_epoch(self, volume: int) -> EntryRecord | None:
        """Commit a new fencing epoch for a volume that no client has claimed during the restore.

        Return the updated volume, or None if its writer has claimed it in the meantime.
        """
        context, traces = self._context, self._inventory.volumes[volume]
        async with context.locks.hold(volume), self._naming:
            if volume in self._completed:
                return None
            entry = context.tables.entries.get(volume)
            if entry is None:
                pool = next((context.tables.pools[key[0]] for key in (*traces.chunks.values(), *traces.cuts)), None)
                size = max(SEGMENT_SIZE, context.config.min_volume_size, snapshots.source_size(context.tables, traces))
                blank = EntryRecord(
                    id=volume, parent=0, name="", size=size,
                    created_ms=context.now_ms(), poolset=pool.poolset if pool is not None else DEFAULT_POOLSET,
                )  # fmt: skip
                entry, path = await self._assign_path(blank, "/")
                await context.state.commit(entry, restore_findings.volume_found(volume, path, claimed=False))
            elif traces.newest[0] > entry.epoch or (traces.newest[1] > entry.generation and not entry.attached_node):
                # The volume was recovered from the trash after the backup.
                if entry.parent == TRASH_ID and traces.written > (entry.epoch, entry.generation):
                    entry, _ = await self._assign_path(entry, entry.original_path)
                # An object server attaches its volume again automatically, so the administrator need not be notified.
                lost = [] if VOLUME_LABEL in entry.labels else [context.tables.path(entry)]
                await context.state.commit(entry, *(restore_findings.attachment_lost(volume, path) for path in lost))
            if not snapshots.is_still_pending(entry, traces):
                entry = entry.without_pending_clone()
            entry = volumes.with_new_epoch(entry, traces, context.next_epoch(max(entry.epoch, traces.newest[0])))
            await self._sessions.commit_epoch(entry)
            context.on_event("unclaimed_volume_fenced", {"volume": volume, "epoch": entry.epoch})
            return entry

    async def _fence(self, entry: EntryRecord) -> None:
        """Send the volume's epoch to all copysets in which an earlier writer may know a chunk."""
        context, tables = self._context, self._context.tables
        pools = [pool.id for pool in tables.pools.values() if (pool.kind, pool.poolset) == (BLOCK, entry.poolset)]
        unreached = self._inventory.unreached
        every = (key for pool in pools for key in tables.pool_copysets.get(pool, ()) if key not in unreached)
        if self.running:
            # One copyset records the epoch even for a volume without chunks, so that a later restore finds it.
            keys = {*islice(every, 1), *self._inventory.holders.get(entry.id, ())}
            keys.update(tables.segments_of(entry.id).copysets())
        else:
            keys = set(every)
        await self._caller.fence(entry.id, entry.epoch, sorted(keys - unreached.keys()), context.config.fence_timeout)

    # ---- Completion

    async def _finish(self) -> None:
        context, cluster_inventory = self._context, self._inventory
        tables = context.tables
        for volume, traces in sorted(cluster_inventory.volumes.items()):
            entry = tables.entries.get(volume)
            deleted = traces.deleted or (entry is not None and entry.status == DELETING)
            if deleted and (traces.chunks or entry is not None):
                await self._finish_removal(volume, traces)
            elif entry is not None and traces.cuts and volume not in self._completed:
                async with context.locks.hold(volume):
                    await self._store_segments(tables.entries[volume], traces)
        puts, deletes = filesystems.reconcile(tables, cluster_inventory)
        await context.state.commit_in_batches([*puts, *self._findings()])
        for start in range(0, len(deletes), MAX_CHANGES):
            await context.state.commit(delete=deletes[start : start + MAX_CHANGES])
        assert tables.cluster is not None
        assert tables.restore is not None
        stamp = max(tables.counters.get(STAMP, 0), self._version_guard.latest) + STAMP_JUMP
        stamp = max(stamp, context.next_epoch(0) * 1000 * _STAMPS_PER_MS)
        cluster = replace(tables.cluster, settled=stamp, restored_ms=max(1, context.now_ms()))
        await context.state.commit(cluster, CounterRecord(name=STAMP, reserved=stamp + 1), delete=[tables.restore])
        context.restore_status, self._inventory = "", ClusterInventory()
        context.on_event("metadata_restored", {"findings": len(tables.findings)})

    async def _finish_removal(self, volume: int, traces: VolumeTraces) -> None:
        """Resume the permanent removal of a volume that was being removed before the metadata was restored.

        The volume cannot be kept: copysets learn of a deletion only when it is permanent, and have then already deleted
        some of its chunks.
        """
        context = self._context
        async with context.locks.hold(volume):
            entry = context.tables.entries.get(volume) or EntryRecord(id=volume, parent=TRASH_ID, name=str(volume))
            entry = replace(self._namespace.as_trashed(entry, context.tables.path(entry)), status=DELETING)
            await self._sessions.drop_all(volume, entry)
            await self._store_segments(entry, traces)

    def _findings(self) -> list[EtcdRecord]:
        context, cluster_inventory = self._context, self._inventory
        tables = context.tables
        records: list[EtcdRecord] = [
            restore_findings.volume_trashed(entry.id, entry.original_path)
            for entry in tables.trashed()
            if entry.status != DELETING
        ]
        records += [
            restore_findings.rollback_found(entry.id, tables.path(entry))
            for entry in tables.entries.values()
            if entry.status != DELETING and snapshots.has_rollback(tables, entry)
        ]
        records += [
            restore_findings.chunkserver_gone(record.id, health.describe_server(record))
            for record in tables.chunkservers.values()
            if record.admin != RETIRED
            and not context.monitor.has_reported(record.id)
            and not tables.copysets_of.get(record.id)
        ]
        skipped = sorted({*cluster_inventory.unreached, *pools.unrecorded(tables, context.monitor)})
        for pool in sorted({key[0] for key in skipped}):
            records.append(restore_findings.copysets_skipped(pool, _names([key for key in skipped if key[0] == pool])))
        if self._silent:
            records.append(restore_findings.chunkservers_skipped(_ids(self._silent)))
        if nameless := cluster_inventory.volumes[0].chunks:
            records.append(restore_findings.chunks_nameless(len(nameless)))
        return records


def _ids(chunkservers: list[int]) -> str:
    return health.join_truncated(list(map(str, chunkservers)))


def _names(keys: list[CopysetKey]) -> str:
    return health.join_truncated([f"{pool}/{number}" for pool, number in keys])
