"""Add copysets to pools as disks (chunkservers or metaservers) are added.

A pool `grows` unless it was created with a fixed number of copysets. With 100 copysets per disk and three replicas, it
has 100 copysets on three disks, and gets 100 more when three disks are added.

The new copysets are spread over all disks, not only the new ones. Otherwise the new disks would share copysets only
with each other.

Each transaction stores some copysets together with the pool's new count. What is still missing follows from the records
alone, so another MDS simply continues.

A copyset that had no surviving replica gets a *successor* in the same way, even in a pool that does not grow.

A disk's *load* is its number of copysets, and its *share* is the part of the pool's data that it should hold.
"""

import asyncio
from collections import Counter
from collections.abc import Sequence

from msgspec.structs import replace

from curve_storage.mds.config import MdsConfig
from curve_storage.mds.context import MdsContext
from curve_storage.mds.schedulers import copyset_balance
from curve_storage.mds.state.records import BLOCK, CopysetRecord, LostCopysetRecord, Place, PoolRecord
from curve_storage.mds.state.store import MAX_CHANGES
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.topology import placement
from curve_storage.mds.view.builder import READWRITE, build_chunkserver_view
from curve_storage.mds.view.local_disks import may_be_mount_point
from curve_storage.mds.view.model import ChunkServerView, shares_of
from curve_storage.mds.view.open_pools import OpenPools
from curve_storage.model.pool_names import is_local_pool

MAX_COPYSETS = 100_000
"""The maximum number of copysets in a pool."""
COPYSETS_PER_METASERVER = 6
"""The default number of copysets per metaserver. It is low because each one is a database with its own buffers."""
COPYSETS_PER_LOCAL_DISK = 4
"""The default number of copysets per disk of a local pool. It is low because there is no rebuild to spread."""
_MAX_LOAD_FACTOR = 8
"""Growth gives no disk more than this many times the configured average load, such as 800 copysets for 100."""
_MAX_ADDED = 1024
"""The maximum number of copysets that are added to a pool in one run, which delays the next run of the schedulers."""
_RANDOM_IDS = (1 << 20, 1 << 31)
"""The range in which new copyset IDs start after a loss of metadata; see `_first_id`."""


def copysets_per_disk(config: MdsConfig, place: Place) -> int:
    """Return the average number of copysets that a pool should have on each of its disks.

    `place` is the pool's (kind, name).
    """
    kind, name = place
    if is_local_pool(name):
        return COPYSETS_PER_LOCAL_DISK
    return config.copysets_per_chunkserver if kind == BLOCK else COPYSETS_PER_METASERVER


def as_candidates(disks: Sequence[ChunkServerView], replicas: int, zones: int) -> list[placement.PlacementCandidate]:
    """Convert chunkservers to candidates for new copysets, each weighted by the part of the pool it should hold."""
    shares = shares_of(disks, replicas, zones)
    return [placement.PlacementCandidate(disk.id, disk.zone, disk.server, shares[disk.id]) for disk in disks]


class PoolGrowth:
    """Adds copysets to pools, and knows which of them have not had the time to elect a leader yet."""

    def __init__(self, context: MdsContext, pools: OpenPools) -> None:
        self._context = context
        self._pools = pools
        # For each copyset that was just added, the monotonic time by which it should have elected a leader.
        self._first_election_due: dict[CopysetKey, float] = {}

    def is_starting(self, key: CopysetKey, now: float) -> bool:
        """Return whether a copyset was added so recently that it need not have a leader at the monotonic time `now`."""
        return now < self._first_election_due.get(key, now)

    async def grow_pools(self) -> int:
        """Add copysets to the pools that have too few for their disks, and return how many were added."""
        context = self._context
        tables = context.tables
        now = context.clock.monotonic()
        self._first_election_due = {key: due for key, due in self._first_election_due.items() if due > now}
        # During a restore of the metadata, the records may still lack copysets that exist.
        if tables.restore is not None:
            return 0
        # Growth has no switch of its own, and is turned off together with the balancing of copysets.
        may_grow = context.scheduler_enabled(copyset_balance.NAME)
        unreplaced: dict[int, list[LostCopysetRecord]] = {}
        for lost in tables.lost_copysets.values():
            if not lost.successor:
                unreplaced.setdefault(lost.pool, []).append(lost)
        disks: dict[Place, list[int]] = {}
        for each in tables.chunkservers.values():
            if each.admin == READWRITE:
                disks.setdefault(each.place, []).append(each.id)
        added = 0
        for pool in list(tables.pools.values()):
            if pool.id in unreplaced:
                added += await self._add_successors(pool, disks.get(pool.place, []), unreplaced[pool.id])
            elif pool.grows and may_grow:
                added += await self._grow(pool, disks.get(pool.place, []))
        return added

    async def _add_successors(self, pool: PoolRecord, disk_ids: list[int], lost: list[LostCopysetRecord]) -> int:
        """Add an empty copyset for each lost one if the pool's active disks allow that, and return their number."""
        context = self._context
        now = context.clock.monotonic()
        active = [build_chunkserver_view(context.tables, context.monitor, each, now) for each in disk_ids]
        usable = [disk for disk in active if disk.online and disk.warmed_up and disk.writable and not disk.draining]
        usable = [disk for disk in usable if not may_be_mount_point(context.tables, context.monitor, disk.id, now)]
        if not self._pools.is_open(pool) or not _can_spread_replicas(pool, usable, active):
            return 0
        return await self._store(pool, await self._plan(pool, usable, min(len(lost), _MAX_ADDED)), predecessors=lost)

    async def _plan(self, pool: PoolRecord, disks: list[ChunkServerView], count: int) -> list[tuple[int, ...]]:
        """Choose the members of `count` new copysets."""
        candidates = as_candidates(disks, pool.replicas, pool.zones)
        plan = await asyncio.to_thread(
            placement.generate, candidates, replicas=pool.replicas, zones=pool.zones, count=count, rng=self._context.rng
        )
        return plan.copysets

    async def _grow(self, pool: PoolRecord, disk_ids: list[int]) -> int:
        """Add copysets to one pool, and return their number. `disk_ids` are its active disks."""
        context = self._context
        now = context.clock.monotonic()
        # A pool is not open while it is being created or deleted.
        if not self._pools.is_open(pool) or self._count_missing(pool, len(disk_ids)) <= 0:
            return 0
        active = [build_chunkserver_view(context.tables, context.monitor, each, now) for each in disk_ids]
        load = Counter(context.tables.members_in.get(pool.id))
        max_load = _MAX_LOAD_FACTOR * copysets_per_disk(context.config, pool.place)
        # The serving disks determine how many copysets the pool should have. A disk is `warmed_up` once it has listed
        # its replicas and has been online for a while.
        serving = [disk for disk in active if disk.online and disk.warmed_up and not disk.draining]
        # Only those that are neither full nor overloaded get the new replicas.
        usable = [disk for disk in serving if disk.writable and load[disk.id] < max_load]
        if not _can_spread_replicas(pool, usable, active):
            return 0
        # If a local disk fails to mount, its empty mount point registers as a new disk. Data that is placed there
        # disappears when the real disk is mounted again, so growth waits until that is ruled out.
        if any(may_be_mount_point(context.tables, context.monitor, disk.id, now) for disk in serving):
            return 0
        allowed = _max_copysets(pool, serving, max_load) - pool.copysets
        count = min(self._count_missing(pool, len(serving)), allowed, _MAX_ADDED)
        if count <= 0:
            return 0
        added = await self._store(pool, _within_load(await self._plan(pool, usable, count), load, max_load))
        if added:
            context.on_event("pool_grown", {"pool": pool.name, "added": added, "copysets": pool.copysets + added})
        return added

    def _count_missing(self, pool: PoolRecord, disk_count: int) -> int:
        """Return how many more copysets a pool should have with this number of disks."""
        per_disk = copysets_per_disk(self._context.config, pool.place)
        # `requested_scatter` is the number of other disks with which each disk should share copysets, or 0.
        wanted = placement.copyset_count(disk_count, pool.replicas, per_disk, pool.requested_scatter)
        return min(wanted, MAX_COPYSETS) - pool.copysets

    async def _store(
        self, pool: PoolRecord, planned: list[tuple[int, ...]], predecessors: Sequence[LostCopysetRecord] = ()
    ) -> int:
        """Store the planned copysets and return their number. Stop early if the pool or a member has changed.

        With `predecessors`, they take the places of these lost copysets, which the pool's count still includes.
        """
        context = self._context
        tables = context.tables
        added = 0
        number = _first_id(context, pool)
        # `holders` has the copysets that disks report, which may include some that have no record.
        taken = tables.copysets, tables.lost_copysets, context.monitor.holders
        # Each transaction also stores either the pool's record, or the predecessor of each copyset.
        batch_size = MAX_CHANGES // 2 if predecessors else MAX_CHANGES - 1
        while batch := planned[added : added + batch_size]:
            async with context.topology_lock:
                members = [tables.chunkservers[member] for each in batch for member in each]
                all_usable = all(member.admin == READWRITE and member.place == pool.place for member in members)
                if tables.pools.get(pool.id) != pool or not all_usable:
                    break
                records = []
                for each in batch:
                    while any((pool.id, number) in table for table in taken):
                        number += 1
                    records.append(CopysetRecord(pool=pool.id, id=number, members=each))
                    number += 1
                if predecessors:
                    pairs = zip(predecessors[added:], records, strict=False)
                    await context.state.commit(*records, *(replace(old, successor=new.id) for old, new in pairs))
                else:
                    pool = replace(pool, copysets=pool.copysets + len(records))
                    await context.state.commit(*records, pool)
            due = context.clock.monotonic() + context.config.heartbeat.grace
            self._first_election_due.update({(pool.id, record.id): due for record in records})
            added += len(records)
        return added


def _can_spread_replicas(pool: PoolRecord, usable: list[ChunkServerView], active: list[ChunkServerView]) -> bool:
    """Return whether the `usable` disks, among all `active` ones, are in enough zones and on enough machines."""
    if len(usable) < pool.replicas or len({disk.zone for disk in usable}) < pool.zones:
        return False
    # Replicas would share one machine permanently if they were placed there while another is only restarting.
    all_machines = {disk.server for disk in active if not disk.offline and not disk.draining}
    usable_machines = {disk.server for disk in usable}
    return len(usable_machines) >= min(pool.replicas, len(all_machines))


def _max_copysets(pool: PoolRecord, disks: list[ChunkServerView], max_load: int) -> int:
    """Return the number of copysets in the pool at which the disk with the largest share has `max_load` of them.

    For example, with three replicas, a disk that is alone in one of three zones has a third of all replicas. It is in
    every copyset, so the result is `max_load`, however many disks the other zones have.
    """
    shares = shares_of(disks, pool.replicas, pool.zones).values()
    return round(max_load * sum(shares) / (pool.replicas * max(shares)))


def _within_load(planned: list[tuple[int, ...]], load: Counter[int], max_load: int) -> list[tuple[int, ...]]:
    """Return the planned copysets before the first one that would raise a member's `load` above `max_load`.

    If most disks of a zone are full, the others are in far more of the planned copysets than their shares suggest.
    """
    load = load.copy()
    for number, members in enumerate(planned):
        load.update(members)
        if any(load[member] > max_load for member in members):
            return planned[:number]
    return planned


def _first_id(context: MdsContext, pool: PoolRecord) -> int:
    """Return the ID from which to search for unused copyset IDs.

    Restored metadata may lack copysets whose disks are all down. Reusing such an ID would merge two Raft
    groups when those disks return. No counter can tell which IDs they have, so the new ones start at a random point.
    """
    cluster = context.tables.cluster
    if cluster is not None and cluster.restored_ms:
        return context.rng.randrange(*_RANDOM_IDS)
    return pool.copysets + 1
