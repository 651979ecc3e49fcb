"""Bring restored records up to date, so that they can be served.

1. Wait for chunkserver reports. Unknown chunkservers are registered, and leaders report the current members.
2. Collect the inventory of every copyset, and advance the counters past every ID that may have been issued since the
   backup.
3. Accept claims from live writers for one session TTL. Each claimed volume is served immediately.
4. Give each volume that was in use but was not claimed a new epoch, and fence it in every copyset. Only then is the
   inventory of its chunks final.
5. Delete the `RestoreRecord`.

Every step is idempotent, and a new leadership term starts again from step 1.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from msgspec.structs import replace

from curve_storage.errors import CurveError, Fenced, InvalidArgument, NotFound, NotLeader, Unavailable
from curve_storage.feature_level import LEVEL, Feature
from curve_storage.mds import health
from curve_storage.mds.context import DEFAULT_POOLSET, Core
from curve_storage.mds.copyset_rpc import CopysetCaller
from curve_storage.mds.restore import filesystems, inventory, pools, volumes
from curve_storage.mds.restore.inventory import Survey, Traces
from curve_storage.mds.restore.volumes import Claim
from curve_storage.mds.state import restore_findings
from curve_storage.mds.state.records import BLOCK, DELETING, RECYCLE_ID, Counter, Entry, LevelRecord, Record, Segment
from curve_storage.mds.state.store import MAX_CHANGES
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.topology.metadata_version import JUMP, STAMP, Lineage
from curve_storage.mds.view.builder import RETIRED
from curve_storage.mds.volumes import chunk_ids, paths
from curve_storage.mds.volumes.chunk_allocations import ChunkAllocations
from curve_storage.mds.volumes.namespace import Namespace
from curve_storage.mds.volumes.sessions import Sessions
from curve_storage.objectstore.api import VOLUME_LABEL
from curve_storage.units import SEGMENT_SIZE

_PAUSE = 0.25
_UNSEEN_IDS = 1000
"""The number of chunkserver and pool IDs to skip, in case some were issued after the highest one that is seen."""
_MAX_SERIAL_LEAD = 1 << 30
"""How far a segment's serial number can be ahead of both the restored counter and the clock: about one year."""
_STAMPS_PER_MS = 1 << 12
"""The factor that converts wall time into a stamp above any that a cluster can reach, even with a jump per term."""


class Recovery:
    """Runs the restore procedure in one leadership term, and processes the claims of writers.

    `wait_for_leadership` blocks while it is uncertain whether this MDS is still the leader.
    """

    def __init__(
        self,
        core: Core,
        caller: CopysetCaller,
        lineage: Lineage,
        namespace: Namespace,
        sessions: Sessions,
        allocations: ChunkAllocations,
        led: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._led = led
        self._core = core
        self._caller = caller
        self._lineage = lineage
        self._namespace = namespace
        self._sessions = sessions
        self._allocations = allocations
        self._survey = Survey()
        self._surveyed = asyncio.Event()
        self._settled: set[int] = set()
        """The volumes whose records are complete, and which can be served."""
        self._naming = asyncio.Lock()
        self._heard_until = 0.0

    @property
    def running(self) -> bool:
        return self._core.tables.restore is not None

    def excuse(self, seconds: float) -> None:
        """Extend the period for claims by `seconds`, during which this MDS was not accepting requests."""
        self._heard_until += seconds

    async def persist(self) -> None:
        """Run the restore, retrying after errors, until it is complete or the term ends."""
        while self.running and self._core.state.refusal is None:
            try:
                await self.begin()
                self._heard_until = self._core.clock.monotonic() + self._core.config.session_ttl
                await self._listen(lambda: self._heard_until)
                await self.end()
            except NotLeader:
                return
            except CurveError as error:
                self._core.restoring = f"retrying after an error: {error}"
                self._core.on_event("restore_failed_will_retry", {"why": str(error)})
                await asyncio.sleep(1.0)

    async def _listen(self, until: Callable[[], float]) -> None:
        """Sleep until the monotonic time that `until` returns.

        A period of uncertain leadership extends the deadline only when it ends, so wait for that before each check.
        """
        while True:
            if self._led is not None:
                await self._led()
            if (left := until() - self._core.clock.monotonic()) <= 0:
                return
            await asyncio.sleep(left + _PAUSE)

    async def begin(self) -> None:
        """Run steps 1 and 2, after which claims are accepted."""
        await self._hear_chunkservers()
        self._survey = await self._take_survey()
        await self._raise_counters()
        await self._raise_level()
        self._surveyed.set()
        self._core.restoring = "waiting for writers to claim their volumes"

    async def end(self) -> None:
        """Run steps 4 and 5: fence the unclaimed volumes and finish the restore."""
        while silent := self._unclaimed():
            await self._supersede(silent)
        await self._finish()

    # ---- Chunkservers and copysets

    async def _hear_chunkservers(self) -> None:
        """Wait for chunkserver reports, and record the pools and copysets that they reveal.

        This always takes the whole grace period, because the number of chunkservers is unknown.
        """
        core = self._core
        core.restoring = "waiting for chunkservers to report"
        await self._listen(lambda: core.monitor.started + core.config.heartbeat.grace)
        while True:
            async with core.topology:
                await self._commit(pools.found(core.tables, core.monitor))
            unled = pools.unrecorded(core.tables, core.monitor)
            if not unled or self._skips():
                return
            await self._wait_for(dict.fromkeys(unled, "no leader"))

    def _skips(self) -> bool:
        return self._core.tables.restore is not None and self._core.tables.restore.skip_unreachable

    async def _wait_for(self, copysets: dict[CopysetKey, str]) -> None:
        self._core.restoring = (
            f"waiting for the inventory of copysets {_names(sorted(copysets))} ({copysets[min(copysets)]}). Start "
            "their chunkservers. If a majority of them is permanently lost: curve metadata restore --in-place "
            "--skip-unreachable"
        )
        await asyncio.sleep(_PAUSE)

    async def _take_survey(self) -> Survey:
        core, found = self._core, Survey()
        keys = sorted(core.tables.copysets)
        while True:
            await inventory.take(core.tables, self._caller, keys, found)
            keys = sorted(found.unreached)
            if not keys or self._skips():
                return found
            await self._wait_for(found.unreached)

    async def _raise_counters(self) -> None:
        """Advance the ID counters past the highest IDs in the inventory.

        Counters whose IDs may have left no trace also advance to a value derived from the wall time. A second restore
        of the same backup thereby skips the IDs that were issued after the first.
        """
        core, found = self._core, self._survey
        tables, now = core.tables, core.later_than(0)
        # Clients choose the ids that they write to, so an invented one must not exhaust the counter.
        limit = max(tables.counters.get(chunk_ids.SERIAL, 0), now << 5) + _MAX_SERIAL_LEAD
        serials: list[int] = []
        for volume, traces in sorted(found.volumes.items()):
            possible = [serial for serial in map(chunk_ids.serial_of, traces.chunks) if serial <= limit]
            serials += possible
            if invented := len(traces.chunks) - len(possible):
                await core.state.commit(restore_findings.chunks_invented(volume, invented))
        seen = {
            "entry": (max(found.volumes, default=0), JUMP, now * 1000),
            chunk_ids.SERIAL: (max(serials, default=0), JUMP, (now << 5) + JUMP),
            "filesystem": (max((each.filesystem for _, each in found.partitions), default=0), 1, now),
            "chunkserver": (max([0, *tables.chunkservers, *tables.copysets_of]), _UNSEEN_IDS, 0),
            "pool": (max((key[0] for key in core.monitor.holders), default=0), _UNSEEN_IDS, 0),
        }
        for name, (highest, margin, by_time) in seen.items():
            await core.state.skip(name, max(max(highest, tables.counters.get(name, 0)) + margin, by_time))
        await core.state.skip(chunk_ids.RESTORED_SERIAL, tables.counters[chunk_ids.SERIAL])

    async def _raise_level(self) -> None:
        """Adopt the copysets' feature level. This precedes any allocation, because they may require its ALLOCATE."""
        tables = self._core.tables
        with_files = any(pool.kind != BLOCK for pool in tables.pools.values())
        level = min(LEVEL, max(self._survey.level, Feature.POOL_KINDS.level if with_files else 0))
        if level > tables.level:
            await self._core.state.commit(LevelRecord(level=level))

    # ---- Volumes

    def serves(self, volume: int) -> bool:
        """Return whether a restore is running and has already completed this volume's records."""
        return self.running and volume in self._settled

    def wants_claim(self, volume: int, session: str) -> bool:
        """Return whether the client must send a claim before its session is renewed.

        A client that was cut off during the whole restore may still claim afterwards, if it had written nothing by
        then.
        """
        tables = self._core.tables
        if self.running:
            return volume not in self._settled or self._is_newer(volume, session)
        if tables.cluster is None or not tables.cluster.restored_ms or not self._is_newer(volume, session):
            return False
        # A token does not prove the generation. Generations follow the wall time, so one that is later than the restore
        # is forged.
        return self._sessions.parse(tables.entries[volume], session).generation < tables.cluster.restored_ms // 1000

    def _is_newer(self, volume: int, session: str) -> bool:
        entry = self._core.tables.entries.get(volume)
        if entry is None:
            return False
        told = self._sessions.parse(entry, session)
        return told.write and (told.epoch, told.generation) > (entry.epoch, entry.generation)

    async def claim(self, claim: Claim, timeout: float) -> None:
        """Process a claim that has passed `validate_claim`, and complete the volume's records from it.

        Raises:
            Fenced: The client is not the volume's latest writer, or the segments are not the volume's.
            NotFound: The volume was deleted.
            Unavailable: The claim cannot be processed yet.
        """
        core, session = self._core, claim.session
        if self.running and not self._surveyed.is_set():
            with suppress(TimeoutError):
                await asyncio.wait_for(self._surveyed.wait(), timeout)
        async with core.locks.hold(session.volume):
            if not self.wants_claim(session.volume, session.id):
                return
            if self.running and not (self._surveyed.is_set() and (session.write or claim.entry.read_only_attach)):
                raise self._lineage.not_restored_yet()
            traces = self._survey.volumes.get(session.volume, Traces())
            entry = core.tables.entries.get(session.volume)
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
            await self._take_claim(entry, claim, traces)
        core.on_event("volume_claimed", {"volume": session.volume, "epoch": session.epoch})

    async def _owns_segments(self, claim: Claim) -> bool:
        """Return whether the records and the copysets agree with the claim's segments. Raises Unavailable."""
        tables, volume = self._core.tables, claim.session.volume
        if volumes.contradicts(tables, volume, claim.segments):
            return False
        new, found = volumes.unrecorded(tables, volume, claim.segments), self._survey
        if new and not self.running:
            found = Survey()
            keys = {(segment.pool, copyset) for segment in new for copyset in segment.copyset_ids()}
            await inventory.take(tables, self._caller, sorted(keys), found)
            if found.unreached:
                raise Unavailable(
                    f"cannot verify the claimed segments: copysets {_names(sorted(found.unreached))} do not respond",
                    where=claim.path,
                    todo="Start their chunkservers",
                )
            if volumes.contradicts(tables, volume, claim.segments):  # The records may have changed in the meantime.
                return False
        return volumes.were_allocated(found, volume, new)

    async def _take_claim(self, entry: Entry | None, claim: Claim, traces: Traces) -> None:
        core, volume = self._core, claim.session.volume
        # Store the segments first, because the client is not asked to claim again once its session is recorded.
        if not self.running:
            late = volumes.layout(core.tables, volume, traces, claim.segments)
            async with self._allocations.recording(late.segments, core.config.fence_timeout):
                await self._commit([*late.freed, *late.segments])
        async with self._naming:
            more: list[Record] = []
            if entry is None:
                entry, path = await self._named(replace(claim.entry, hosts=(), attach_epoch=0), claim.path)
                more.append(restore_findings.volume_found(volume, path, told=True))
            # The volume was recovered from the recycle bin after the backup.
            elif entry.parent == RECYCLE_ID:
                entry, _ = await self._named(entry, claim.path)
            entry = volumes.claimed(entry, claim)
            await core.state.commit(entry, claim.session, *more)
        await self._lay_out(entry, traces, claim.segments)
        self._settled.add(volume)

    async def _named(self, entry: Entry, path: str) -> tuple[Entry, str]:
        """Place a volume at `path` if that is free, or else in /lost+found. The caller must hold `_naming`."""
        for wanted in (path, f"{restore_findings.FOLDER}/{entry.id}", f"{restore_findings.FOLDER}-{entry.id}"):
            with suppress(InvalidArgument):
                names = paths.split_new(wanted)
                if self._namespace.lookup(names) is None:
                    parent = await self._namespace.parent(names, True, entry.owner)
                    return replace(entry, parent=parent.id, name=names[-1], original_path="", deleted_ms=0), wanted
        raise Unavailable(f"no path is free for volume {entry.id}", where=restore_findings.FOLDER)

    async def _lay_out(self, entry: Entry, traces: Traces, told: Sequence[Segment] = ()) -> None:
        """Store the volume's recovered segments. The caller must hold the volume's lock.

        Findings are stored before the segments, because a repeated run would not detect them again.
        """
        core = self._core
        layout = volumes.layout(core.tables, entry.id, traces, told)
        path, records = core.tables.path(entry), list[Record]()
        if layout.unplaced and entry.status != DELETING:
            records.append(restore_findings.data_unplaced(entry.id, path, layout.unplaced))
        last = max((segment.index * SEGMENT_SIZE for segment in layout.segments), default=-1)
        if last >= entry.size:
            if (restore_findings.VOLUME, entry.id) not in core.tables.findings and entry.status != DELETING:
                records.append(restore_findings.volume_grown(entry.id, path, last + SEGMENT_SIZE))
            records.append(replace(entry, size=last + SEGMENT_SIZE))
        # The unwritten chunks of a segment that no writer has claimed may now be in other copysets than before.
        claimed = {segment.first_chunk for segment in told}
        rebuilt = [segment for segment in layout.segments if segment.first_chunk not in claimed]
        async with self._allocations.recording(rebuilt, core.config.fence_timeout):
            await self._commit([*records, *layout.freed, *layout.segments])

    def _unclaimed(self) -> list[int]:
        tables, traces = self._core.tables, self._survey.volumes
        every = {*traces, *(entry.id for entry in tables.entries.values() if not entry.directory)} - self._settled
        return sorted(volume for volume in every if volumes.in_use(tables, volume, traces.get(volume, Traces())))

    async def _supersede(self, silent: list[int]) -> None:
        """Fence the unclaimed volumes with a new epoch, take the inventory again, and store their segments."""
        core = self._core
        core.restoring = f"fencing {len(silent)} volumes that no writer has claimed"
        ended = [entry for volume in silent if (entry := await self._end_writers(volume)) is not None]
        if not ended:
            return
        for entry in ended:
            await self._fence_everywhere(entry)
        self._survey = await self._take_survey()
        for entry in ended:
            async with core.locks.hold(entry.id):
                await self._lay_out(core.tables.entries[entry.id], self._survey.volumes[entry.id])
                await core.state.commit(replace(core.tables.entries[entry.id], fenced_epoch=entry.epoch))
                self._settled.add(entry.id)

    async def _end_writers(self, volume: int) -> Entry | None:
        """Commit a new epoch for an unclaimed volume and return its record, or None if it has just been claimed."""
        core, traces = self._core, self._survey.volumes[volume]
        async with core.locks.hold(volume), self._naming:
            if volume in self._settled:
                return None
            entry = core.tables.entries.get(volume)
            if entry is None:
                pool = next((core.tables.pools[key[0]] for key in traces.chunks.values()), None)
                blank = Entry(
                    id=volume, parent=0, name="", size=max(SEGMENT_SIZE, core.config.min_volume_size),
                    created_ms=core.now_ms(), poolset=pool.poolset if pool is not None else DEFAULT_POOLSET,
                )  # fmt: skip
                entry, path = await self._named(blank, "/")
                await core.state.commit(entry, restore_findings.volume_found(volume, path, told=False))
            elif traces.newest[0] > entry.epoch or (traces.newest[1] > entry.generation and not entry.attached_node):
                # The volume was recovered from the recycle bin after the backup.
                if entry.parent == RECYCLE_ID and traces.written > (entry.epoch, entry.generation):
                    entry, _ = await self._named(entry, entry.original_path)
                # An object server attaches its volume again automatically, so that needs no finding.
                lost = [] if VOLUME_LABEL in entry.labels else [core.tables.path(entry)]
                await core.state.commit(entry, *(restore_findings.attachment_lost(volume, path) for path in lost))
            entry = volumes.superseded(entry, traces, core.later_than(max(entry.epoch, traces.newest[0])))
            await self._sessions.commit_epoch(entry)
            core.on_event("unclaimed_volume_fenced", {"volume": volume, "epoch": entry.epoch})
            return entry

    async def _fence_everywhere(self, entry: Entry) -> None:
        core = self._core
        mine = [pool.id for pool in core.tables.pools.values() if (pool.kind, pool.poolset) == (BLOCK, entry.poolset)]
        keys = {key for pool in mine for key in core.tables.pool_copysets.get(pool, ())} - self._survey.unreached.keys()
        await self._caller.fence(entry.id, entry.epoch, sorted(keys), core.config.fence_timeout)

    # ---- Completion

    async def _finish(self) -> None:
        core, found = self._core, self._survey
        tables = core.tables
        for volume, traces in sorted(found.volumes.items()):
            entry = tables.entries.get(volume)
            doomed = traces.deleted or (entry is not None and entry.status == DELETING)
            if doomed and (traces.chunks or entry is not None):
                await self._finish_removal(volume, traces)
        puts, deletes = filesystems.reconciled(tables, found)
        await self._commit([*puts, *self._findings()])
        for start in range(0, len(deletes), MAX_CHANGES):
            await core.state.commit(delete=deletes[start : start + MAX_CHANGES])
        await self._raise_level()
        assert tables.cluster is not None
        assert tables.restore is not None
        stamp = max(tables.counters.get(STAMP, 0), self._lineage.latest) + JUMP
        stamp = max(stamp, core.later_than(0) * 1000 * _STAMPS_PER_MS)
        cluster = replace(tables.cluster, settled=stamp, restored_ms=max(1, core.now_ms()))
        await core.state.commit(cluster, Counter(name=STAMP, reserved=stamp + 1), delete=[tables.restore])
        core.restoring, self._survey = "", Survey()
        core.on_event("metadata_restored", {"findings": len(tables.findings)})

    async def _finish_removal(self, volume: int, traces: Traces) -> None:
        """Mark a volume for permanent removal.

        Copysets learn of a deletion only when it is permanent, and have then already deleted some of the volume's
        chunks.
        """
        core = self._core
        async with core.locks.hold(volume):
            entry = core.tables.entries.get(volume) or Entry(id=volume, parent=RECYCLE_ID, name=str(volume))
            entry = replace(self._namespace.recycled(entry, core.tables.path(entry)), status=DELETING)
            await self._sessions.drop_all(volume, entry)
            await self._lay_out(entry, traces)

    def _findings(self) -> list[Record]:
        core, found = self._core, self._survey
        tables = core.tables
        told: list[Record] = [
            restore_findings.volume_recycled(entry.id, entry.original_path)
            for entry in tables.recycled()
            if entry.status != DELETING
        ]
        told += [
            restore_findings.chunkserver_gone(record.id, health.name(record))
            for record in tables.chunkservers.values()
            if record.admin != RETIRED and not core.monitor.heard(record.id) and not tables.copysets_of.get(record.id)
        ]
        skipped = sorted({*found.unreached, *pools.unrecorded(tables, core.monitor)})
        for pool in sorted({key[0] for key in skipped}):
            told.append(restore_findings.copysets_skipped(pool, _names([key for key in skipped if key[0] == pool])))
        if nameless := found.volumes[0].chunks:
            told.append(restore_findings.chunks_nameless(len(nameless)))
        return told

    async def _commit(self, records: Sequence[Record]) -> None:
        for start in range(0, len(records), MAX_CHANGES):
            await self._core.state.commit(*records[start : start + MAX_CHANGES])


def _names(keys: list[CopysetKey]) -> str:
    return health.enumerate_some([f"{pool}/{number}" for pool, number in keys])
