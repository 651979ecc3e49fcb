"""Purge the deleted volumes in the trash, after the retention time or earlier if their space is needed.

To *purge* a volume is to mark it as DELETING. It cannot be recovered after that, and `gc` removes its chunks.

An *early* purge has two steps. A volume is first *chosen* with `PoolSpace.purge_early`, from when on its space counts
as free. The mark is then committed here. Volumes are chosen for three reasons:

- A request needs their space, which `PoolSpace` handles.
- Disks are nearly full.
- The trash has so many segments that their metadata takes too much memory.

The *ledger* is the account of the space that each volume takes. *Reclaimable* is what purging the trash would free.
"""

from collections.abc import Collection
from functools import partial

from curve_storage.mds.context import MdsContext
from curve_storage.mds.pool_space import PoolSpace
from curve_storage.mds.state.records import PoolRecord
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.view import trash
from curve_storage.mds.view.open_pools import OpenPools
from curve_storage.mds.view.reports import DiskState, OnlineState
from curve_storage.mds.volumes.namespace import Namespace

FULL_DISK_INTERVAL = 10.0
"""Seconds between two purges for full disks, so that heartbeats report the freed space before the next one."""
SEGMENT_LIMIT_INTERVAL = 30.0


class TrashPurger:
    """Decides when the volumes in the trash are purged."""

    def __init__(self, context: MdsContext, pools: OpenPools, space: PoolSpace, namespace: Namespace) -> None:
        self._context = context
        self._pools = pools
        self._space = space
        self._namespace = namespace

    async def purge_due(self) -> None:
        """Purge the volumes whose retention time is over, and those that were chosen for an early purge."""
        # A clock that is far ahead would purge the whole trash, so the time must agree with that of the chunkservers.
        if self._context.is_time_trusted() and not self._context.clock.disputed:
            # A rescue may have lost a volume's recovery from the trash, so it stays until the rescue is accepted.
            rescued = self._context.tables.rescued_volumes
            await self._namespace.purge(int(self._context.config.trash_retention * 1000), keep=rescued)
        await self._finish_early_purges()

    async def relieve_full_disks(self, blocked_removals: Collection[int]) -> None:
        """Purge the oldest volumes in the trash that have data on nearly full disks.

        `blocked_removals` are the purged volumes whose removal keeps failing, so that it will free nothing soon.
        """
        for pool in self._pools_with_capacity():
            if self._space.ledger.totals(pool.name).reclaimable:
                self._space.purge_early(self._choose_for_full_disks(pool, blocked_removals))
        await self._finish_early_purges()

    def _choose_for_full_disks(self, pool: PoolRecord, blocked_removals: Collection[int]) -> list[int]:
        context = self._context
        tables = context.tables
        full_disks = [disk for disk in context.members_of_pool(pool) if self._is_about_to_be_full(disk)]
        if not full_disks:
            return []
        # A copyset without a quorum cannot delete anything.
        copysets = {key for disk in full_disks for key in tables.copysets_on_disk(disk) if self._is_available(key)}
        frees_full_disks = partial(self._have_data_in, copysets)
        # Wait for the removals in progress, because the disks do not show yet what those will free.
        being_removed = {each.id for each in tables.deleting() if tables.is_removable(each)}
        if frees_full_disks(being_removed.difference(blocked_removals)):
            return []
        disk_capacity = sum(capacity for capacity, _used in map(context.process_usage, full_disks))
        wanted = int(disk_capacity * trash.MIN_FREE_FRACTION)
        pool_capacity = self._space.installed_capacity(pool.name)
        purge = trash.choose_to_purge(self._space.ledger, pool.name, pool_capacity, wanted, may_purge=frees_full_disks)
        return purge.volumes

    async def limit_trashed_segments(self) -> None:
        """Purge nearly empty volumes, such as temporary clones, if the metadata of the trash has grown too large."""
        context = self._context
        for pool in self._pools_with_capacity():
            provisionable = int(self._space.installed_capacity(pool.name) * context.config.over_provisioning)
            self._space.purge_early(
                trash.choose_to_limit_segments(self._space.ledger, context.tables, pool.name, provisionable)
            )
        await self._finish_early_purges()

    def _pools_with_capacity(self) -> list[PoolRecord]:
        """Return the pools whose trash may be purged early.

        After a rescue, a pool can have too few disks for its replicas, and thus no capacity. The limits of its trash
        and the shares of its tenants follow from the capacity, and are unknown until disks are added.
        """
        return [pool for pool in self._pools.block_pools() if self._space.installed_capacity(pool.name)]

    def _is_about_to_be_full(self, disk: int) -> bool:
        context = self._context
        state = context.monitor.servers.get(disk)
        if state is None or context.monitor.online(disk, context.clock.monotonic()) is not OnlineState.ONLINE:
            return False
        capacity, used = context.disk_usage(context.tables.processes_of(disk))
        return state.beat.disk is DiskState.FULL or used > capacity * (1 - trash.MIN_FREE_FRACTION)

    def _is_available(self, key: CopysetKey) -> bool:
        context = self._context
        return context.monitor.is_available(context.tables.copysets[key], context.clock.monotonic())

    def _have_data_in(self, copysets: set[CopysetKey], volumes: set[int]) -> bool:
        return any(not copysets.isdisjoint(self._context.tables.segments_of(each).copysets()) for each in volumes)

    async def _finish_early_purges(self) -> None:
        context = self._context
        for volume in sorted(self._space.early_purges):
            entry = context.tables.entries.get(volume)
            # The ledger counts a chosen volume as purged, unless it has been recovered from the trash since.
            if entry is not None and self._space.ledger.is_purged(entry) and await self._namespace.purge_volume(entry):
                context.on_event("volume_purged_for_space", {"volume": volume, "path": entry.original_path})
            self._space.early_purges.discard(volume)
