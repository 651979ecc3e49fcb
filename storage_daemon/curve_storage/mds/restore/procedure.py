"""Bring the metadata that was restored from a backup up to date, so that it can be served.

1. Wait for chunkserver reports. Unknown chunkservers are registered, and leaders report the current members. The
   wait lasts for as long as the silent chunkservers could hold a whole copyset that the backup lacks.
2. Collect the inventory of every copyset, and advance the counters past every ID that may have been issued since the
   backup.
3. Store each volume's records as its facts have them, and its segments as the copysets have them.
4. Delete the `RestoreRecord`.

Writers continue meanwhile. They can only use segments that the inventory lists, because nothing is allocated during a
restore. They are fenced only if that is uncertain, above all if copysets were skipped.

Every step is idempotent, and a new leadership term starts again from step 1.

A volume's *facts* are the copy of its records that a few copysets, its *homes*, keep (see `volumes.facts`). Its
*traces* are all that the copysets report about it. A copyset or chunkserver is *skipped* if it does not answer and the
administrator has chosen to continue without it. A *finding* is a record that an administrator must review.
An administrator can also *abandon* a local pool that has lost a disk, which deletes it with its volumes, so that the
restore need not wait for it. A volume's *epoch* is the number by which the copysets reject its earlier writers.

The backup is older than the cluster, so the counters in it would issue IDs a second time. Two counters need the most
care:

- A *serial number* is the leading part of a segment's chunk IDs (see `volumes.chunk_ids`). The same counter issues
  *generations*, which decide between two allocations of the same chunk: the higher one is valid.
- The *stamp* is the version of the metadata as a whole, which every disk stores (see `topology.metadata_version`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from itertools import chain
from typing import NamedTuple, TypeVar

from msgspec.structs import replace

from curve_storage.aio.pacing import batches, cooperatively
from curve_storage.aio.tasks import gather_all
from curve_storage.errors import CurveError, InvalidArgument, NotLeader, Unavailable
from curve_storage.mds import master_keys
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_rpc import CopysetCaller
from curve_storage.mds.health_checks.reason import describe_server, join_truncated, list_copysets
from curve_storage.mds.restore import filesystems, inventory, load_backup, pools, volumes
from curve_storage.mds.restore.inventory import ClusterInventory, VolumeTraces
from curve_storage.mds.restore.segments import SegmentLayout
from curve_storage.mds.state import restore_findings
from curve_storage.mds.state.records import (
    DELETING,
    META,
    ROOT_ID,
    TRASH_ID,
    ClusterRecord,
    CounterRecord,
    EntryRecord,
    EtcdRecord,
    FilesystemRecord,
    FindingRecord,
    HomeRecord,
    LevelRecord,
    RestoreRecord,
)
from curve_storage.mds.state.store import MAX_CHANGES
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.topology.metadata_version import STAMP, STAMP_JUMP, MetadataVersionGuard
from curve_storage.mds.view.builder import RETIRED
from curve_storage.mds.volumes import chunk_ids, paths
from curve_storage.mds.volumes.chunk_allocations import ChunkAllocations
from curve_storage.mds.volumes.facts import VERSION, VolumeFacts, digest_of
from curve_storage.mds.volumes.namespace import Namespace
from curve_storage.model.feature_level import LEVEL
from curve_storage.units import SEGMENT_SIZE

_RecordT = TypeVar("_RecordT", EntryRecord, FilesystemRecord)
_POLL_INTERVAL = 0.25
_CONCURRENT_VOLUMES = 8
_UNSEEN_IDS = 1000
"""The number of chunkserver and pool IDs to skip, in case some were issued after the highest one that is seen."""
_STAMPS_PER_MS = 1 << 12
"""The factor that converts wall time in milliseconds into the metadata version (stamp) to use after a restore.

The result exceeds any version that a cluster can have reached, even with a `STAMP_JUMP` in every leadership term.
"""
_STAMPS_PER_SERIAL = 1000 * _STAMPS_PER_MS >> 5  # 4,096,000 stamps a second, divided by 32 serial numbers a second.
"""The factor with which a restore encodes the next serial number in the stamp, for the following restore to read.

A restore adds a margin to the serial numbers, which puts them ahead of the wall time. The following restore must
continue above them, but may skip the only copysets that have the highest ones. The stamp, however, is on every disk.

The factor is 128,000. If the next serial number is 10, `_finish` sets the stamp to at least 1,280,000, and
`_restored_serial` later divides that to get at least 10.
"""


class _Advance(NamedTuple):
    """How far to advance a counter: to `margin` above the highest ID that is known, and at least to `minimum`."""

    highest_seen: int
    margin: int
    minimum: int = 0


class RestoreProcedure:
    """Brings metadata that was restored from a backup up to date with the copysets.

    `wait_for_leadership` blocks while it is uncertain whether this MDS is still the leader.
    """

    def __init__(
        self,
        context: MdsContext,
        caller: CopysetCaller,
        version_guard: MetadataVersionGuard,
        namespace: Namespace,
        allocations: ChunkAllocations,
        abandonment_lock: asyncio.Lock,
        wait_for_leadership: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._wait_for_leadership = wait_for_leadership
        self._context = context
        self._caller = caller
        self._version_guard = version_guard
        self._namespace = namespace
        self._allocations = allocations
        self._abandonment_lock = abandonment_lock
        self.status = ""
        """What a running restore is doing or waiting for. It is empty if there is no restore."""
        self._inventory = ClusterInventory()
        self._silent: list[int] = []
        """The chunkservers that may hold copysets of which nothing is known; see `pools.silent_chunkservers`."""
        self._has_skipped = False
        """Whether facts and segments may be missing from the inventory."""

    @property
    def running(self) -> bool:
        return self._context.tables.restore is not None

    async def load(self, cluster: ClusterRecord, pairs: Mapping[str, bytes] | None, marker: RestoreRecord) -> None:
        """Begin a restore with `load_backup.load`. This ends the term, and the next leader runs the other steps."""
        self.status = str(load_backup.interrupted_error())
        await load_backup.load(self._context, cluster, pairs, marker)

    async def run(self) -> None:
        """Run the restore, retrying after errors, until it is complete or the term ends."""
        while self.running and self._context.state.refusal is None:
            try:
                await self.run_once()
            except NotLeader:
                return
            except CurveError as error:
                self.status = f"retrying after an error: {error}"
                self._context.on_event("restore_failed_will_retry", {"why": str(error)})
                await asyncio.sleep(1.0)

    async def run_once(self) -> None:
        """Run all steps of the restore."""
        context = self._context
        await self._await_chunkservers()
        while True:
            deleted = len(context.tables.deleted_pools)
            self._inventory = await self._take_inventory()
            async with self._abandonment_lock:
                # If a pool was abandoned while the inventory was being taken, the inventory may still have its volumes
                # and is taken again. The lock keeps further pools from being abandoned from here on.
                if deleted == len(context.tables.deleted_pools):
                    return await self._apply_inventory()

    async def _apply_inventory(self) -> None:
        """Store the records that follow from the inventory, and end the restore."""
        context = self._context
        # Metaserver copysets hold no facts or segments, so skipping them leaves the volumes certain.
        meta_pools = {pool.id for pool in context.tables.pools.values() if pool.kind == META}
        self._has_skipped = bool(self._silent) or any(pool not in meta_pools for pool, _ in self._skipped_copysets())
        self.status = "restoring the volumes"
        restored = await self._read_facts()
        # The counters come first, because restoring a volume can itself issue IDs for directories and generations.
        await self._raise_counters(restored)
        # The backup may predate a rotation of the master keys, so it cannot tell which key was active last.
        await master_keys.forget_active_key(context.state)
        await self._raise_level()
        # All outdated paths are freed before any is assigned, because volumes may have exchanged their paths.
        await self._vacate_paths(restored)
        async for batch in batches(restored.values(), _CONCURRENT_VOLUMES):
            await gather_all([self._restore_volume(facts) for facts in batch])
        await self._finish()

    async def give_up_data(self, finding: FindingRecord, timeout: float) -> None:
        """Give up a volume's data in the copysets that a metadata restore skipped, by allocating empty chunks instead.

        This is done when an administrator accepts the volume's `data_skipped` finding. To *announce* a segment is to
        allocate its chunks in the copysets that its record names.
        """
        tables = self._context.tables
        async with self._context.locks.hold(finding.id):
            every = chain(tables.segments_of(finding.id).values(), tables.held_segments(finding.id))
            segments = [each for each in every if each.first_chunk in finding.segments]
            # The new chunks get a new generation, so that they supersede those in the skipped copysets.
            #
            # Retired segments are the exception. These are kept only for snapshots, and another segment may have
            # replaced them at their index. With a new generation, a retired segment would look newer than its
            # replacement to the next restore; see `SegmentLayout._assign`.
            retired = {first for first, held in tables.held.get(finding.id, {}).items() if held.retired}
            await self._allocations.announce(finding.id, [s for s in segments if s.first_chunk in retired], timeout)
            segments = [each for each in segments if each.first_chunk not in retired]
            # Serial numbers keep increasing across restores, as generations must.
            generation = await chunk_ids.reserve(self._context)
            await self._allocations.announce(finding.id, segments, timeout, generation=generation)
            await self._context.state.commit(delete=[finding])

    # ---- Chunkservers and copysets

    async def _await_chunkservers(self) -> None:
        """Wait for chunkserver reports, and record the pools and copysets that they reveal.

        The grace period is the time that a new leader gives the chunkservers to report. This always takes all of it,
        because the number of chunkservers is unknown.
        """
        context = self._context
        self.status = "waiting for chunkservers to report"
        while True:
            # A period of uncertain leadership extends the grace period only when it ends, so wait for that first.
            if self._wait_for_leadership is not None:
                await self._wait_for_leadership()
            if (left := context.monitor.started + context.config.heartbeat.grace - context.clock.monotonic()) <= 0:
                break
            await asyncio.sleep(left + _POLL_INTERVAL)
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
            self.status = (
                f"waiting for chunkservers {_ids(self._silent)}, which may hold copysets that were added after the "
                "backup. Start them. If they are permanently lost or were retired: curve metadata restore --in-place "
                f"--skip-unreachable{self._context.suggest_abandoning()}"
            )
            await asyncio.sleep(_POLL_INTERVAL)

    def _skips_unreachable(self) -> bool:
        return self._context.tables.restore is not None and self._context.tables.restore.skip_unreachable

    async def _wait_for(self, copysets: dict[CopysetKey, str]) -> None:
        """Report in `status` which copysets do not answer and why, and pause before the next attempt."""
        self.status = (
            f"waiting for the inventory of copysets {list_copysets(sorted(copysets))} ({copysets[min(copysets)]}). "
            "Start their chunkservers. If a majority of them is permanently lost: curve metadata restore --in-place "
            f"--skip-unreachable{self._context.suggest_abandoning()}"
        )
        await asyncio.sleep(_POLL_INTERVAL)

    async def _take_inventory(self) -> ClusterInventory:
        """Collect the inventory of all copysets, and repeat that if it casts doubt on recorded segments.

        To save memory, a pass does not keep what the copysets report about segments that the metadata already has. Such
        a record becomes doubtful if one of its chunks was allocated again, or if one of its copysets does not answer.
        It must then be rebuilt from all reports, some of which were dropped before the doubt arose. Each pass therefore
        starts with the doubts of the previous one, and the last pass is one that adds none.
        """
        reallocated = set[tuple[int, int]]()
        skipped = set[CopysetKey]()
        while True:
            result = ClusterInventory(reallocated=set(reallocated), skipped=skipped)
            await self._ask_copysets(result)
            if result.reallocated == reallocated and skipped.issuperset(result.unreached):
                return result
            reallocated = result.reallocated
            skipped = skipped.union(result.unreached)

    async def _ask_copysets(self, cluster_inventory: ClusterInventory) -> None:
        keys = sorted(self._context.tables.copysets)
        while True:
            await inventory.collect(self._context.tables, self._caller, keys, cluster_inventory)
            keys = sorted(cluster_inventory.unreached.keys() & self._context.tables.copysets.keys())
            if not keys or self._skips_unreachable():
                return
            await self._wait_for(cluster_inventory.unreached)

    def _skipped_copysets(self) -> list[CopysetKey]:
        return sorted({*self._inventory.unreached, *pools.unrecorded(self._context.tables, self._context.monitor)})

    def _restored_serial(self) -> int:
        """Return the serial number at which the previous restore continued, or a negligible one if there was none."""
        return self._version_guard.latest // _STAMPS_PER_SERIAL

    async def _raise_counters(self, restored: dict[int, VolumeFacts]) -> None:
        """Advance the ID counters past the highest IDs in the inventory.

        Counters whose IDs may have left no trace also advance to a value derived from the wall time. A second restore
        of the same backup thereby skips the IDs that were issued after the first.
        """
        context = self._context
        cluster_inventory = self._inventory
        tables = context.tables
        # This is the wall time in seconds, unless the clock is implausible.
        now = context.next_epoch(0)
        traces = cluster_inventory.volumes.values()
        # Serial numbers show in the previous restore's stamp, in the segments that the backup lacks, and in
        # generations.
        serials = [self._restored_serial()]
        serials += [chunk_ids.serial_of(max(each.found, default=0)) for each in traces]
        serials += [each.generation for each in traces]
        for facts in restored.values():
            # They also show in a volume's newest snapshot, and in its last clone or rollback. `without_pending_clone`
            # treats an unfinished one as finished, so that `first_serial` is its serial number.
            serials += [facts.entry.without_pending_clone().first_serial, *(s.end_serial for s in facts.snapshots[-1:])]
        filesystem_ids = (each.filesystem for _, each in cluster_inventory.partitions)
        # `STAMP_JUMP` serves here only as a large margin. Each `minimum` is the wall time in the counter's own unit:
        # 1000 volume IDs, 32 serial numbers or one file system ID a second. The versions of facts need none, because
        # `FactRecorder` starts them from the wall time in every term.
        advances = {
            "entry": _Advance(max(cluster_inventory.volumes, default=0), margin=STAMP_JUMP, minimum=now * 1000),
            chunk_ids.SERIAL: _Advance(max(serials), margin=STAMP_JUMP, minimum=(now << 5) + STAMP_JUMP),
            VERSION: _Advance(max((each.version for each in traces), default=0), margin=STAMP_JUMP),
            "filesystem": _Advance(max(filesystem_ids, default=0), margin=1, minimum=now),
            "chunkserver": _Advance(max([0, *tables.chunkservers, *tables.copysets_of]), margin=_UNSEEN_IDS),
            "pool": _Advance(max((pool for pool, _ in context.monitor.holders), default=0), margin=_UNSEEN_IDS),
        }
        for name, advance in advances.items():
            highest = max(advance.highest_seen, tables.counters.get(name, 0))
            await context.state.skip(name, max(highest + advance.margin, advance.minimum))

    async def _raise_level(self) -> None:
        """Raise the restored feature level to the one that the copysets have already reached."""
        # `LEVEL` is the highest one that this version of the MDS supports.
        level = min(LEVEL, self._inventory.level)
        if level > self._context.tables.level:
            await self._context.state.commit(LevelRecord(level=level))

    # ---- Volumes

    async def _read_facts(self) -> dict[int, VolumeFacts]:
        """Return the facts of all volumes by ID, as they are to be stored."""
        context = self._context
        tables = self._context.tables
        inventory_of = self._inventory.volumes
        # A volume of the backup that no copyset knows was removed since, provided that all copysets have answered and
        # that some of them must have known it. `inventory_of` is a defaultdict, so the assignment adds empty traces.
        for entry in tables.entries.values():
            if not (entry.directory or entry.id in inventory_of):
                inventory_of[entry.id].deleted = not self._has_skipped and volumes.must_have_traces(tables, entry)
        restored = {}
        async for volume in cooperatively(sorted(inventory_of), 20):
            facts = volumes.latest_facts(tables, volume, inventory_of[volume], has_skipped=self._has_skipped)
            if facts is None:
                continue
            if inventory_of[volume].deleted:
                # Copysets learn of a removal only when it is permanent, and have then deleted some of the chunks.
                entry = replace(self._namespace.as_trashed(facts.entry, facts.path), status=DELETING)
                facts = VolumeFacts(entry, facts.path, [], [])
            elif self._has_skipped and facts.entry.parent == TRASH_ID and facts.entry.status != DELETING:
                # Its recovery may be recorded in a skipped copyset, so it gets the whole retention time again.
                facts.entry = replace(facts.entry, deleted_ms=context.now_ms())
            restored[volume] = facts
        async for facts in cooperatively(restored.values(), 20):
            # These checks compare volumes with each other, so they need the facts of all. A group snapshot that looks
            # incomplete is kept if copysets were skipped, because those may have the missing facts.
            volumes.settle_references(facts, restored)
            if not self._has_skipped:
                volumes.hide_partial_groups(facts, restored)
        return restored

    async def _vacate_paths(self, restored: dict[int, VolumeFacts]) -> None:
        """Move aside the volumes whose path has changed. If two have the same path, the newer facts get it."""
        tables = self._context.tables
        by_version = sorted(restored, key=lambda volume: self._inventory.volumes[volume].version)
        # A later item replaces an earlier one, so each path belongs to the volume with the newest facts.
        owners = {restored[volume].path: volume for volume in by_version if restored[volume].entry.parent != TRASH_ID}
        # A volume must also give up a path that another volume needs as a parent directory.
        directories = {path[:end] for path in owners for end, character in enumerate(path) if character == "/"}
        moved = []
        async for volume in cooperatively(restored):
            if owners.get(restored[volume].path) != volume or restored[volume].path in directories:
                # Unless the volume is in the trash, `_assign_path` then puts it into /lost+found.
                restored[volume].path = ""
            entry = tables.entries.get(volume)
            if entry is not None and entry.parent != TRASH_ID and tables.path(entry) != restored[volume].path:
                # The temporary name frees the old path, and `_restore_volume` assigns the final one.
                moved.append(replace(entry, parent=ROOT_ID, name=f".restoring-{volume}"))
        await self._context.state.commit_in_batches(moved)

    async def _restore_volume(self, facts: VolumeFacts) -> None:
        """Store all records of a volume. The entry follows the segments, so that a repeated run looks at them again."""
        tables = self._context.tables
        traces = self._inventory.volumes[facts.entry.id]
        facts.entry = await self._update_from_traces(facts.entry, traces)

        # The layout decides, for each segment index, which allocations in the copysets belong to the volume and its
        # snapshots. It only collects the records to store and to delete, which `_store_volume` commits.
        unreached = self._inventory.unreached if self._has_skipped else None
        layout = SegmentLayout(tables, facts, traces, unreached, self._restored_serial())
        async for index in cooperatively(layout.indices(), 50):
            layout.place(index)
        entry = facts.entry
        if entry.parent != TRASH_ID:
            entry = await self._assign_path(entry, facts.path)
        # A segment beyond the recorded size shows that the volume has been extended.
        last_segment_start = max(map(chunk_ids.index_of, traces.found), default=-1) * SEGMENT_SIZE
        if last_segment_start >= entry.size:
            entry = replace(entry, size=last_segment_start + SEGMENT_SIZE)
        if not traces.deleted:
            entry = await self._fence(entry, traces, is_ambiguous=layout.is_ambiguous)
        await self._store_volume(entry, facts, traces, layout)

    async def _update_from_traces(self, entry: EntryRecord, traces: VolumeTraces) -> EntryRecord:
        """Return a volume with the newest snapshot number and data key, and ready to repeat an interrupted clone."""
        context = self._context
        entry = volumes.with_latest_cut(entry, traces, context.next_epoch)
        entry = volumes.with_latest_key(entry, traces)
        entry = self._without_lost_key(entry, context.tables.entries.get(entry.id))
        if (pending := entry.pending_clone) is not None:
            # The interrupted attempt may have allocated the same chunks in copysets that are given up.
            pending = replace(pending, generation=await chunk_ids.reserve(context))
            entry = replace(entry, pending_clone=pending)
        return entry

    async def _fence(self, entry: EntryRecord, traces: VolumeTraces, *, is_ambiguous: bool) -> EntryRecord:
        """Send a volume's epoch to the copysets that may lack it, and return the volume.

        The volume first gets a new epoch, which forces its writer to open it again, in three cases:

        - Copysets were skipped, so the writer may use segments that the restore has not seen.
        - `is_ambiguous` is set: the restore has chosen between several allocations, and the writer may know another.
        - A copyset has seen a higher epoch than the facts have, so there is a writer that the facts do not describe.
        """
        context = self._context
        # A copyset with the segment of a failed allocation has missed the volume's later epochs.
        copysets = {key for parts in traces.found.values() for key in parts}
        if self._has_skipped or is_ambiguous or traces.epoch > entry.epoch:
            entry = volumes.with_new_epoch(entry, context.next_epoch(max(entry.epoch, traces.epoch)))
            # A new epoch must reach every copyset that has a segment of the volume or of one of its snapshots.
            copysets.update(context.tables.copysets_with_layers(entry.id))
            context.on_event("volume_fenced", {"volume": entry.id, "epoch": entry.epoch})
        # Epoch 1 is the first, so it has no earlier writer to fence.
        if entry.epoch > 1:
            reachable = sorted(copysets.difference(self._inventory.unreached))
            await self._caller.fence(entry.id, entry.epoch, reachable, context.config.fence_timeout)
        return entry

    def _rebuild_home(self, volume: int, traces: VolumeTraces) -> HomeRecord:
        """Return the record of the copysets that have a volume's facts, including those that the inventory shows."""
        home = self._context.tables.homes.get(volume, HomeRecord(volume=volume))
        # If the backup knows of newer facts than were found, a skipped copyset may still have them. The backup's
        # version then stays, so that `volumes.latest_facts` keeps preferring the backup to the older facts.
        if traces.version >= home.version or not self._has_skipped:
            home = replace(home, version=traces.version, digest=digest_of(traces.facts))
        return replace(home, copysets=tuple(dict.fromkeys((*home.copysets, *sorted(traces.homes)))))

    async def _store_volume(
        self, entry: EntryRecord, facts: VolumeFacts, traces: VolumeTraces, layout: SegmentLayout
    ) -> None:
        """Replace a volume's records in etcd with its final `entry`, the rest of its facts, and its segments."""
        context = self._context
        tables = context.tables
        volume = entry.id
        # If `_fence` has started a new epoch, the sessions of the old one are dropped.
        writers = [each for each in facts.writers if each.epoch == entry.epoch]
        records = [entry, *facts.snapshots, *writers, self._rebuild_home(volume, traces)]
        kept = {each.key for each in records}
        recorded: list[EtcdRecord] = [*tables.snapshots_of(volume), *tables.sessions.get(volume, {}).values()]

        # A segment is *incomplete* if some of its chunks may be in a skipped copyset. Its record then names a
        # substitute copyset that does not have those chunks, and a `data_skipped` finding keeps clients away from it.
        # The finding must exist for as long as such a record does, so a new one is stored before the segments, and an
        # old one is deleted after them. A segment that an earlier restore left incomplete remains so, unless this
        # restore has found and examined it again.
        earlier = restore_findings.incomplete_segments(tables, volume)
        incomplete = (layout.incomplete | earlier.difference(traces.found)) if self._has_skipped else set()
        if incomplete and not traces.deleted:
            await context.state.commit(restore_findings.data_skipped(volume, facts.path or str(volume), incomplete))
        elif earlier:
            recorded.append(tables.findings[restore_findings.DATA_SKIPPED, volume])
        await self._delete(layout.deletes)
        await context.state.commit_in_batches([*layout.puts, *(each for each in records if tables.find(each) != each)])
        await self._delete([each for each in recorded if each.key not in kept])

    def _without_lost_key(self, latest: _RecordT, in_backup: _RecordT | None) -> _RecordT:
        """Return a volume or file system with the backup's copy of its data key, if the latest needs a lost key.

        This happens if the data key was wrapped again after the backup, with a master key that has been lost since. The
        backup's copy then gets the highest version and is marked as an unfinished rotation (`previous`), so that
        `key_rotation` replaces the unusable copies in the copysets.
        """
        keys = self._context.master_keys
        new = latest.data_key
        old = in_backup.data_key if in_backup else None
        if new is None or old is None or not keys.is_lost(new) or not keys.wrapper.find_master(old):
            return latest
        version = self._context.next_epoch(latest.key_version)
        return replace(latest, data_key=replace(old, previous=new.fingerprint.hex()), key_version=version)

    async def _assign_path(self, entry: EntryRecord, path: str) -> EntryRecord:
        """Return the volume placed at `path` or, if that is empty or taken, in /lost+found with a finding."""
        lost = restore_findings.LOST_AND_FOUND
        found = self._context.tables.findings.get((restore_findings.VOLUME, entry.id))
        # `split_new` rejects "/", so a volume without a path continues with the next candidate.
        for wanted in (path or "/", f"{lost}/{entry.id}", f"{lost}-{entry.id}"):
            with suppress(InvalidArgument):
                names = paths.split_new(wanted)
                if (other := self._namespace.lookup(names)) is None or other.id == entry.id:
                    parent = await self._namespace.resolve_parent(names, True, entry.owner)
                    if wanted != path:
                        await self._context.state.commit(restore_findings.volume_found(entry.id, wanted))
                    elif found and not path.startswith(lost):
                        await self._context.state.commit(delete=[found])
                    return replace(entry, parent=parent.id, name=names[-1])
        raise Unavailable(f"cannot restore volume {entry.id}: all paths for it are taken", where=lost)

    async def _delete(self, records: list[EtcdRecord]) -> None:
        for start in range(0, len(records), MAX_CHANGES):
            await self._context.state.commit(delete=records[start : start + MAX_CHANGES])

    # ---- Completion

    async def _finish(self) -> None:
        """Store the file systems and the findings, raise the metadata version, and delete the `RestoreRecord`."""
        context = self._context
        tables = self._context.tables
        cluster_inventory = self._inventory
        puts, deletes = filesystems.reconcile(tables, cluster_inventory)
        for index, record in enumerate(puts):
            if isinstance(record, FilesystemRecord):
                puts[index] = self._without_lost_key(record, tables.filesystems.get(record.id))
        findings = self._findings()
        # The copysets that an earlier restore has skipped may have answered this one.
        deletes += [each for each in tables.findings.values() if each.kind in restore_findings.SKIPPED]
        await self._delete(deletes)
        await context.state.commit_in_batches([*puts, *findings])
        assert tables.cluster is not None
        assert tables.restore is not None
        # The new metadata version must exceed all that were ever issued, and must tell the next restore how far the
        # serial numbers have come. See _STAMPS_PER_MS and _STAMPS_PER_SERIAL.
        stamp = max(tables.counters.get(STAMP, 0), self._version_guard.latest) + STAMP_JUMP
        stamp = max(stamp, context.next_epoch(0) * 1000 * _STAMPS_PER_MS)
        stamp = max(stamp, tables.counters[chunk_ids.SERIAL] * _STAMPS_PER_SERIAL)
        # `settled` makes the MDS accept disks with any earlier version. A `restored_ms` of 0 would mean "never".
        cluster = replace(tables.cluster, settled=stamp, restored_ms=max(1, context.now_ms()))
        await context.state.commit(cluster, CounterRecord(name=STAMP, reserved=stamp + 1), delete=[tables.restore])
        self.status = ""
        self._inventory = ClusterInventory()
        context.on_event("metadata_restored", {"findings": len(tables.findings)})

    def _findings(self) -> list[EtcdRecord]:
        """Return the findings about chunkservers that seem to be gone, and about everything that was skipped."""
        context = self._context
        tables = self._context.tables
        records: list[EtcdRecord] = [
            restore_findings.chunkserver_gone(record.id, describe_server(record))
            for record in tables.chunkservers.values()
            if record.admin != RETIRED
            and not context.monitor.has_reported(record.id)
            and not tables.copysets_of.get(record.id)
        ]
        skipped = self._skipped_copysets()
        for pool in sorted({key[0] for key in skipped}):
            records.append(
                restore_findings.copysets_skipped(pool, list_copysets([key for key in skipped if key[0] == pool]))
            )
        if self._silent:
            records.append(restore_findings.chunkservers_skipped(_ids(self._silent)))
        return records


def _ids(chunkservers: list[int]) -> str:
    return join_truncated(list(map(str, chunkservers)))
