"""Bring the metadata that was restored from a backup up to date, so that it can be served.

1. Wait for chunkserver reports. Unknown chunkservers are registered, and leaders report the current members. The
   wait lasts for as long as the silent chunkservers could hold a whole copyset that the backup lacks.
2. Take the *inventory*: ask every copyset for its chunks, and for the copies of volume records (*facts*) that it keeps.
3. Advance the counters past every ID that may have been issued since the backup.
4. Store the records of the volumes and the file systems as the inventory has them.
5. Delete the `RestoreRecord`.

Every step is idempotent, and a new leadership term starts again from step 1.

A *rescue* (see `mds.rescue`) runs at the same time, and makes the copysets answer whose other disks are declared lost.

Writers continue meanwhile. They can only use segments that the inventory lists, because nothing is allocated during a
restore. They are fenced only if that is uncertain, above all if copysets were skipped.

A copyset or chunkserver is *skipped* if it does not answer and the administrator has chosen to continue without it.
That includes a copyset that a rescue gives up during the restore, because it may have had segments that the backup
lacks. A *finding* is a record that an administrator must review after the restore.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from itertools import chain

from msgspec.structs import replace

from curve_storage.errors import CurveError, NotLeader
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_rpc import CopysetCaller
from curve_storage.mds.health_checks.reason import describe_server, join_truncated, list_copysets
from curve_storage.mds.restore import counters, filesystems, inventory, load_backup, pools, silent_chunkservers
from curve_storage.mds.restore.inventory import ClusterInventory
from curve_storage.mds.restore.volume_restorer import VolumeRestorer, delete_in_batches, without_lost_key
from curve_storage.mds.state import key_activations, restore_findings
from curve_storage.mds.state.records import (
    META,
    ClusterRecord,
    CounterRecord,
    EtcdRecord,
    FilesystemRecord,
    FindingRecord,
    LevelRecord,
    RestoreRecord,
)
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.topology.metadata_stamp import STAMP
from curve_storage.mds.topology.metadata_version import MetadataVersionGuard
from curve_storage.mds.view.builder import RETIRED
from curve_storage.mds.volumes import chunk_ids
from curve_storage.mds.volumes.chunk_allocations import ChunkAllocations
from curve_storage.mds.volumes.namespace import Namespace
from curve_storage.model.feature_level import LEVEL

_POLL_INTERVAL = 0.25


class RestoreProcedure:
    """Brings metadata that was restored from a backup up to date with the copysets.

    `wait_for_leadership` blocks while it is uncertain whether this MDS is still the leader. `version_guard` has the
    `latest` version of the metadata that any chunkserver has seen.
    """

    def __init__(
        self,
        context: MdsContext,
        caller: CopysetCaller,
        version_guard: MetadataVersionGuard,
        namespace: Namespace,
        allocations: ChunkAllocations,
        wait_for_leadership: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._wait_for_leadership = wait_for_leadership
        self._context = context
        self._caller = caller
        self._version_guard = version_guard
        self._namespace = namespace
        self._allocations = allocations
        self.status = ""
        """What a running restore is doing or waiting for. It is empty if there is no restore."""
        self._inventory = ClusterInventory()
        self._silent: list[int] = []
        """The chunkservers that may hold copysets of which nothing is known; see `silent_chunkservers`."""

    @property
    def running(self) -> bool:
        return self._context.tables.restore is not None

    async def load(self, cluster: ClusterRecord, pairs: Mapping[str, bytes] | None, marker: RestoreRecord) -> None:
        """Begin a restore: replace the metadata with a backup's key-value `pairs`, or keep it if they are None.

        This ends the term. `marker` is stored too, and makes the next leader run the steps of the restore.
        """
        self.status = str(load_backup.interrupted_error())
        await load_backup.load(self._context, cluster, pairs, marker)

    async def run(self) -> None:
        """Run the restore, retrying after errors, until it is complete or the term ends."""
        # `refusal` is set once this MDS must no longer serve its records.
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
        await self._await_chunkservers()
        self._inventory = await inventory.take_in_passes(self._ask_copysets)
        await self._apply_inventory()

    async def _apply_inventory(self) -> None:
        """Store the records that follow from the inventory, and end the restore."""
        context = self._context
        # Metaserver copysets hold no facts or segments, so skipping them leaves the volumes certain.
        meta_pools = {pool.id for pool in context.tables.pools.values() if pool.kind == META}
        has_skipped = bool(self._silent) or any(pool not in meta_pools for pool, _ in self._skipped_copysets())
        self.status = "restoring the volumes"
        restorer = VolumeRestorer(
            context,
            self._caller,
            self._version_guard,
            self._namespace,
            self._inventory,
            has_skipped=has_skipped,
            is_only_local=self._has_skipped_only_local(),
        )
        restored = await restorer.read_facts()
        # The counters come first, because restoring a volume can itself issue IDs, such as those of directories.
        await counters.advance_past(context, self._inventory, restored.values(), self._version_guard.latest)
        # The backup may predate a rotation of the master keys, so it cannot tell which key was active last.
        await key_activations.forget_active_key(context.state)
        await self._raise_level()
        await restorer.store_all(restored)
        await self._finish()

    async def give_up_data(self, finding: FindingRecord, timeout: float) -> None:
        """Give up a volume's data in the copysets that a metadata restore skipped, by allocating empty chunks instead.

        This is done when an administrator accepts the volume's `data_skipped` finding. To *announce* a segment is to
        allocate its chunks in the copysets that its record names. The new chunks get a *generation*, a number by which
        they supersede those in the skipped copysets, should these ever return.
        """
        tables = self._context.tables
        async with self._context.locks.hold(finding.id):
            every = chain(tables.segments_of(finding.id).values(), tables.held_segments(finding.id))
            affected = [each for each in every if each.first_chunk in finding.segments]
            # A retired segment is kept only for snapshots, and another may have replaced it at its position in the
            # volume. It gets no new generation, which would make it look newer than that one to the next restore.
            retired_ids = {first for first, held in tables.held.get(finding.id, {}).items() if held.retired}
            retired = [each for each in affected if each.first_chunk in retired_ids]
            others = [each for each in affected if each.first_chunk not in retired_ids]
            await self._allocations.announce(finding.id, retired, timeout)
            # Generations come from the counter of serial numbers, which keeps increasing across restores.
            generation = await chunk_ids.reserve(self._context)
            await self._allocations.announce(finding.id, others, timeout, generation=generation)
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
            self._silent = silent_chunkservers.find_awaited(
                context.tables, context.monitor, *self._version_guard.latest_topology()
            )
            awaited = [each for each in self._silent if each not in context.tables.lost]
            if not (leaderless or awaited) or self._skips_unreachable():
                return
            if leaderless:
                await self._wait_for(dict.fromkeys(leaderless, "no leader"))
                continue
            self.status = (
                f"waiting for chunkservers {_ids(awaited)}, which may hold copysets that were added after the backup. "
                "Start them. If they are permanently lost: curve rescue DISK_OR_NODE... To continue without them for "
                "now, or if they were retired: curve metadata restore --in-place "
                "--skip-unreachable"
            )
            await asyncio.sleep(_POLL_INTERVAL)

    def _skips_unreachable(self) -> bool:
        return self._context.tables.restore is not None and self._context.tables.restore.skip_unreachable

    async def _wait_for(self, copysets: dict[CopysetKey, str]) -> None:
        """Report in `status` which copysets do not answer and why, and pause before the next attempt."""
        self.status = (
            f"waiting for the inventory of copysets {list_copysets(sorted(copysets))} ({copysets[min(copysets)]}). "
            "Start their chunkservers. If they are permanently lost: curve rescue DISK_OR_NODE... To continue without "
            "them for now: curve metadata restore --in-place "
            "--skip-unreachable"
        )
        await asyncio.sleep(_POLL_INTERVAL)

    async def _ask_copysets(self, cluster_inventory: ClusterInventory) -> None:
        """Fill in the inventory from all copysets. Wait for those that do not answer, unless they are to be skipped."""
        keys = sorted({*self._context.tables.copysets, *pools.lost_with_unknown_contents(self._context.tables)})
        while True:
            await inventory.collect(self._context, self._caller, keys, cluster_inventory)
            keys = sorted(cluster_inventory.unreached.keys() & self._context.tables.copysets.keys())
            if not keys or self._skips_unreachable():
                return
            await self._wait_for(cluster_inventory.unreached)

    def _skipped_copysets(self) -> list[CopysetKey]:
        return sorted({*self._inventory.unreached, *pools.unrecorded(self._context.tables, self._context.monitor)})

    def _has_skipped_only_local(self) -> bool:
        """Return whether all skipped copysets and chunkservers are known to be in local pools."""
        tables = self._context.tables
        skipped = (
            *(tables.pools.get(pool) for pool, _ in self._skipped_copysets()),
            *map(tables.chunkservers.get, self._silent),
        )
        return all(each is not None and each.is_local for each in skipped)

    async def _raise_level(self) -> None:
        """Raise the restored feature level to the one that the copysets have already reached."""
        # `LEVEL` is the highest one that this version of the MDS supports.
        level = min(LEVEL, self._inventory.level)
        if level > self._context.tables.level:
            await self._context.state.commit(LevelRecord(level=level))

    # ---- Completion

    async def _finish(self) -> None:
        """Store the file systems and the findings, raise the metadata version (stamp), and end the restore."""
        context = self._context
        tables = self._context.tables
        cluster_inventory = self._inventory
        puts, deletes = filesystems.reconcile(tables, cluster_inventory)
        for index, record in enumerate(puts):
            if isinstance(record, FilesystemRecord):
                puts[index] = without_lost_key(context, record, tables.filesystems.get(record.id))
        findings = self._findings()
        # The copysets that an earlier restore has skipped may have answered this one.
        deletes += [each for each in tables.findings.values() if each.kind in restore_findings.SKIPPED]
        await delete_in_batches(context, deletes)
        await context.state.commit_in_batches([*puts, *findings])
        # The backup may predate a rescue, and its `history` would then make the disk caches from before that valid.
        if tables.lost:
            renewed = [replace(each, history=context.rng.getrandbits(63)) for each in tables.filesystems.values()]
            await context.state.commit_in_batches(renewed)
        assert tables.cluster is not None
        assert tables.restore is not None
        # The *stamp* is the version number of the metadata. Chunkservers remember it, which reveals an etcd that has
        # lost changes. This one is above all from before the restore, and the counter `STAMP` continues after it.
        stamp = counters.choose_stamp(context, self._version_guard.latest)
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
        if known := [each for each in self._silent if each in tables.chunkservers]:
            records.append(restore_findings.chunkservers_skipped(_ids(known)))
        # The disks forget these IDs with the next version of the metadata, but a rescue must still wait for them.
        if skipped or self._silent:
            unknown = silent_chunkservers.find_unknown(tables, context.monitor)
            records += [restore_findings.chunkservers_skipped(str(each), each) for each in sorted(unknown)]
        return records


def _ids(chunkservers: list[int]) -> str:
    return join_truncated(list(map(str, chunkservers)))
