"""Bring the metadata that was restored from a backup up to date, so that it can be served.

1. Wait for chunkserver reports. Unknown chunkservers are registered, and leaders report the current members. The
   wait lasts for as long as the silent chunkservers could hold a copyset that the backup lacks, and until each copyset
   that was still being created is either established or given up (see `topology.new_copysets`).
2. Take the *inventory*: ask every copyset for its chunks, and for the copies of volume records (*facts*) that it keeps.
3. Advance the counters past every ID that may have been issued since the backup.
4. Store the records of the volumes and the file systems as the inventory has them.
5. Delete the `RestoreRecord`.

Every step is idempotent, and a new leadership term starts again from step 1.

There are two ways past a silent disk: it answers, or the administrator declares it lost. A *rescue* (see `mds.rescue`)
runs at the same time. It lets each copyset of the lost disks continue from a surviving replica, or gives it up as
*lost* if there is none. A pool has a *gap* if a lost copyset may have had chunks that the backup lacks (see `losses`).

Writers continue meanwhile. They can only use segments that the inventory lists, because nothing is allocated during a
restore. They are fenced only if that is uncertain. A *finding* is a record that an administrator must review.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping

from msgspec.structs import replace

from curve_storage.errors import CurveError, NotLeader, Unavailable
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_rpc import CopysetCaller
from curve_storage.mds.health_checks.reason import describe_server, join_truncated, list_copysets
from curve_storage.mds.restore import (
    counters,
    filesystems,
    inventory,
    load_backup,
    losses,
    pools,
    removals,
    silent_chunkservers,
)
from curve_storage.mds.restore.inventory import ClusterInventory
from curve_storage.mds.restore.volume_restorer import VolumeRestorer, delete_in_batches, without_lost_key
from curve_storage.mds.state import key_activations, restore_findings
from curve_storage.mds.state.records import (
    ClusterRecord,
    CounterRecord,
    EtcdRecord,
    FilesystemRecord,
    LevelRecord,
    RestoreRecord,
)
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.topology.metadata_stamp import STAMP
from curve_storage.mds.topology.metadata_version import MetadataVersionGuard
from curve_storage.mds.view.builder import RETIRED
from curve_storage.mds.volumes.namespace import Namespace
from curve_storage.model.feature_level import LEVEL

_POLL_INTERVAL = 0.25
_REMEDY = "If they are permanently lost: curve rescue DISK_OR_NODE..."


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
        wait_for_leadership: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._wait_for_leadership = wait_for_leadership
        self._context = context
        self._caller = caller
        self._version_guard = version_guard
        self._namespace = namespace
        self.status = ""
        """What a running restore is doing or waiting for. It is empty if there is no restore."""
        self._inventory = ClusterInventory()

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
        while True:
            topology = self._summarize_topology()
            self._inventory = await inventory.take_in_passes(self._ask_copysets)
            # The inventory may have waited for disks, which can report further copysets and remember further disks.
            silent_pools = await self._await_chunkservers()
            if topology == self._summarize_topology():
                break
        await self._apply_inventory(silent_pools)

    def _summarize_topology(self) -> tuple[frozenset[object], ...]:
        """Return a value that changes whenever the inventory must be taken again.

        It lacks the copysets that are recorded later. A further loss changes which of its replies can be trusted.
        """
        tables = self._context.tables
        return tuple(map(frozenset, (tables.copysets, tables.lost, tables.lost_copysets, tables.deleted_pools)))

    async def _apply_inventory(self, silent_pools: set[int]) -> None:
        """Store the records that follow from the inventory, and end the restore.

        In `silent_pools`, the lost disks could have held a whole copyset that neither the backup nor a report shows.
        """
        context = self._context
        self.status = "restoring the volumes"
        rescuing = set(context.tables.rescuing)
        assessed = losses.assess(context.tables, silent_pools)
        if affected := silent_pools.union(assessed.gaps):
            known = context.tables.pools
            names = [known[each].name if each in known else "any that the backup lacks" for each in sorted(affected)]
            await context.state.commit(restore_findings.data_missing(join_truncated(names)))
        restorer = VolumeRestorer(context, self._caller, self._namespace, self._inventory, assessed)
        restored = await restorer.read_facts()
        # The counters come first, because restoring a volume can itself issue IDs, such as those of directories.
        await counters.advance_past(context, self._inventory, restored.values(), self._version_guard.latest)
        # The backup may predate a rotation of the master keys, so it cannot tell which key was active last.
        await key_activations.forget_active_key(context.state)
        await self._raise_level()
        await restorer.store_all(restored)
        await self._finish(rescuing)

    # ---- Chunkservers and copysets

    async def _await_chunkservers(self) -> set[int]:
        """Wait for chunkserver reports, and record the pools and copysets that they reveal.

        The grace period is the time that a new leader gives the chunkservers to report. This always takes all of it,
        because the number of chunkservers is unknown.

        Returns:
            The IDs of the pools in which lost disks could have held every existing replica of a copyset.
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
            await self._repeat_removals()
            # Record the copysets that chunkservers report but that the backup lacks. An established one is recorded
            # only once it has a leader or needs a rescue, so those that remain unrecorded are waited for below.
            async with context.topology_lock:
                shapes = self._version_guard.latest_pool_shapes()
                await context.state.commit_in_batches(pools.recover_records(context.tables, context.monitor, shapes))
            leaderless = pools.unrecorded(context.tables, context.monitor)
            # These silent chunkservers could hold all replicas of a copyset. `latest_topology` has the IDs of the
            # chunkservers and pools that existed when the metadata was lost, as the other disks remember them.
            silent = silent_chunkservers.find_awaited(
                context.tables, context.monitor, *self._version_guard.latest_topology(), shapes
            )
            awaited = sorted({each for members in silent.values() for each in members} - context.tables.lost)
            if not (leaderless or awaited or context.tables.unestablished):
                return set(silent)
            if leaderless:
                await self._wait_for(dict.fromkeys(leaderless, "no leader"))
                continue
            if awaited:
                self.status = (
                    f"waiting for chunkservers {_ids(awaited)}, which may hold copysets that were added after the "
                    f"backup. Start them. {_REMEDY}"
                )
            else:
                self.status = (
                    f"waiting for the new copysets {list_copysets(sorted(context.tables.unestablished))}, whose data "
                    f"may be on any disk of their pool. Start the disks that are down. {_REMEDY}"
                )
            await asyncio.sleep(_POLL_INTERVAL)

    async def _wait_for(self, copysets: dict[CopysetKey, str]) -> None:
        """Report in `status` which copysets do not answer and why, and pause before the next attempt."""
        self.status = (
            f"waiting for the inventory of copysets {list_copysets(sorted(copysets))} ({copysets[min(copysets)]}). "
            f"Start their chunkservers. {_REMEDY}"
        )
        await asyncio.sleep(_POLL_INTERVAL)

    async def _ask_copysets(self, cluster_inventory: ClusterInventory) -> None:
        """Fill in the inventory from all copysets. Wait for each until it answers or is given up."""
        keys = sorted(self._context.tables.copysets)
        while True:
            await inventory.collect(self._context, self._caller, keys, cluster_inventory)
            await self._repeat_removals()
            keys = sorted(cluster_inventory.unreached.keys() & self._context.tables.copysets.keys())
            if not keys:
                return
            await self._wait_for({key: cluster_inventory.unreached[key] for key in keys})

    async def _repeat_removals(self) -> None:
        """Delete the pools and retire the disks that were removed after the backup, so that nothing waits for them."""
        async with self._context.topology_lock:
            await removals.repeat(self._context, *self._version_guard.latest_removals())

    async def _raise_level(self) -> None:
        """Raise the restored feature level to the one that the copysets have already reached."""
        # `LEVEL` is the highest one that this version of the MDS supports.
        level = min(LEVEL, self._inventory.level)
        if level > self._context.tables.level:
            await self._context.state.commit(LevelRecord(level=level))

    # ---- Completion

    async def _finish(self, rescuing: set[CopysetKey]) -> None:
        """Store the file systems and the findings, and end the restore.

        `rescuing` has the copysets that were being rescued when `_apply_inventory` began. Raises Unavailable if another
        rescue has begun since. Its survivor may have taken over already, so the restore must run again and mark the
        survivor's data as rescued before any client is served. It must also run again for a copyset that has been
        reported since the inventory.
        """
        context = self._context
        tables = self._context.tables
        cluster_inventory = self._inventory
        puts, deletes = filesystems.reconcile(tables, cluster_inventory)
        for index, record in enumerate(puts):
            if isinstance(record, FilesystemRecord):
                puts[index] = without_lost_key(context, record, tables.filesystems.get(record.id))
        await delete_in_batches(context, deletes)
        await context.state.commit_in_batches([*puts, *self._findings()])
        await self._mark_rescued_filesystems()
        # Each rescue gives a file system a new random `history`, which makes nodes discard their disk caches. A backup
        # from before a rescue has the old number, which would make those outdated caches valid again.
        if tables.lost:
            renewed = [replace(each, history=context.rng.getrandbits(63)) for each in tables.filesystems.values()]
            await context.state.commit_in_batches(renewed)
        # No rescue can begin while this lock is held.
        async with context.topology_lock:
            if begun := sorted(tables.rescuing - rescuing):
                raise Unavailable(f"cannot end the restore yet: a rescue of copysets {list_copysets(begun)} has begun")
            # The finding `data_missing` now covers whatever these lost copysets may have held.
            if late := pools.unrecorded(tables, context.monitor):
                raise Unavailable(f"cannot end the restore yet: copysets {list_copysets(late)} have just been reported")
            reported = [each for each in tables.lost_copysets.values() if each.has_unknown_contents]
            await context.state.commit_in_batches([replace(each, has_unknown_contents=False) for each in reported])
            await self._end()

    async def _end(self) -> None:
        """Raise the metadata version (stamp), and delete the record of the restore."""
        context = self._context
        tables = context.tables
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

    async def _mark_rescued_filesystems(self) -> None:
        """Mark all file systems in pools with a rescue, because the backup and a survivor may both lack a partition."""
        context = self._context
        rescued_pools = {pool for pool, _ in context.tables.rescuing}
        records = context.tables.filesystems.values()
        affected = [each for each in records if any(pool in rescued_pools for pool, _ in each.partitions)]
        await context.state.commit_in_batches([replace(each, rescued_ms=max(1, context.now_ms())) for each in affected])

    def _findings(self) -> list[EtcdRecord]:
        """Return the findings about rescued pools, and about chunkservers that seem to be gone."""
        context = self._context
        tables = self._context.tables
        # A rescue reports only the data that has a record, and the backup and the survivors may both lack one.
        rescued_pools = sorted({pool for pool, _ in tables.rescuing})
        findings: list[EtcdRecord] = [
            restore_findings.pool_rescued(each, tables.pools[each].name) for each in rescued_pools
        ]
        return findings + [
            restore_findings.chunkserver_gone(record.id, describe_server(record))
            for record in tables.chunkservers.values()
            if record.admin != RETIRED
            and not context.monitor.has_reported(record.id)
            and not tables.copysets_of.get(record.id)
        ]


def _ids(chunkservers: list[int]) -> str:
    return join_truncated(list(map(str, chunkservers)))
