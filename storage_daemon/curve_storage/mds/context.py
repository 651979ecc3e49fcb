"""The state that all services of the MDS share during one leadership term."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Protocol

from curve_storage.clock import Clock
from curve_storage.errors import FailedPrecondition, Unavailable
from curve_storage.mds.config import MdsConfig
from curve_storage.mds.master_keys import MasterKeys
from curve_storage.mds.state.locks import KeyedLocks
from curve_storage.mds.state.records import BLOCK, EntryRecord, PoolRecord
from curve_storage.mds.state.tables import ClusterState, CopysetKey, Tables
from curve_storage.mds.view import capacity, local_disks, trash
from curve_storage.mds.view.builder import RETIRED
from curve_storage.mds.view.cluster_time import ClusterClock
from curve_storage.mds.view.ledger import SpaceLedger
from curve_storage.mds.view.operations import Operations
from curve_storage.mds.view.reports import ClusterMonitor, LivenessTimeouts, OnlineState
from curve_storage.mds.view.space_reserve import SpaceReserve
from curve_storage.model.pool_names import split_pool_name
from curve_storage.units import format_size

MAX_PLAUSIBLE_TIME = 3 << 30
"""The latest plausible wall time, in seconds since 1970 (the year 2072). A later clock is not used for IDs."""


class Signer(Protocol):
    """Signs access tokens. `wire.token.Keyring` implements it."""

    def sign(self, scope: str, *, epoch: int, rights: str, expires: float) -> bytes: ...


@dataclass(slots=True)
class MdsContext:
    """The configuration, records, chunkserver reports and locks that the services of a leadership term share."""

    config: MdsConfig
    clock: Clock
    state: ClusterState
    signer: Signer
    rng: random.Random
    master_keys: MasterKeys = field(default_factory=MasterKeys)
    # One lock per volume or directory ID. It is held for every change of that entry, and is taken before `directories`.
    locks: KeyedLocks = field(default_factory=KeyedLocks)
    # One lock per directory ID. It protects the directory's list of children and is held only briefly.
    directories: KeyedLocks = field(default_factory=KeyedLocks)
    # Protects changes of chunkserver, pool and copyset records.
    topology_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    # Held while a pool is abandoned, and while a restore stores what it has found. It is taken before all other locks.
    abandonment_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    # The same object as `clock`: the local clock, corrected by the times that chunkservers report.
    time: ClusterClock = field(init=False)
    monitor: ClusterMonitor = field(init=False)
    operations: Operations = field(init=False)
    # Set when an operation finishes, so that the schedulers run immediately.
    wake: asyncio.Event = field(default_factory=asyncio.Event)
    # The number of allocations in progress, by pool ID. Such a pool cannot be deleted.
    allocating: Counter[int] = field(default_factory=Counter)
    # Pools whose deletion is being committed.
    closing_pools: set[int] = field(default_factory=set)
    # Bytes reserved by volume creations and expansions that are in progress, by pool.
    reserved_bytes: dict[str, int] = field(default_factory=dict)
    # What a running restore is doing or waiting for. It is empty if there is no restore.
    restore_status: str = ""
    # When a disk that belongs to another cluster last contacted this MDS, by the ID of that cluster.
    foreign_clusters: dict[str, float] = field(default_factory=dict)
    ledger: SpaceLedger = field(init=False)
    # The volumes in the trash that have given their space to a request, and that the garbage collector must purge.
    early_purges: set[int] = field(default_factory=set)
    space_reserve: SpaceReserve = field(default_factory=SpaceReserve)
    # The volumes that the reserve blocks or is about to block. Their backups give up their snapshots.
    volumes_at_risk: tuple[int, ...] = ()
    # The (finished, total) chunks of each volume that is being flattened.
    flatten_progress: dict[int, tuple[int, int]] = field(default_factory=dict)
    # The percentage and the problem that each instant restore has last reported, and when, by volume ID.
    restore_progress: dict[int, tuple[int, str, float]] = field(default_factory=dict)
    # For each copyset that was just added to a pool, the monotonic time by which it should have elected a leader.
    first_election_due: dict[CopysetKey, float] = field(default_factory=dict)
    on_event: Callable[[str, dict[str, object]], None] = lambda event, fields: None
    # The scatter width of each chunkserver, with the value of `Tables.versions` for which it was computed.
    _scatter_widths: dict[int, tuple[int, int]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.clock = self.time = self.clock if isinstance(self.clock, ClusterClock) else ClusterClock(self.clock)
        beat = self.config.heartbeat
        limits = LivenessTimeouts(beat.unhealthy_after, beat.offline_after, beat.grace, self.config.schedulers.cooling)
        self.monitor = ClusterMonitor(limits, self.clock.monotonic())
        schedulers = self.config.schedulers
        self.operations = Operations(schedulers.transfer_timeout, schedulers.change_timeout)
        self.ledger = SpaceLedger(self.tables)

    @property
    def tables(self) -> Tables:
        return self.state.tables

    def now_ms(self) -> int:
        return int(self.clock.wall() * 1000)

    def data_key_of(self, entry: EntryRecord) -> bytes:
        """Return the secret key of a volume's data, or nothing if it is not encrypted. May raise WrongKey."""
        if entry.data_key is None:
            return b""
        return self.master_keys.wrapper.unwrap(entry.data_key, entry.original_path or self.tables.path(entry))

    def is_time_trusted(self) -> bool:
        """Return whether the cluster's wall time can be trusted, because it was compared with the chunkservers' clocks.

        This is the case once most chunkservers have reported, or when the grace period after a leader change is over.
        """
        now = self.clock.monotonic()
        if now - self.monitor.started >= self.config.heartbeat.grace:
            return True
        in_use = [r.id for r in self.tables.chunkservers.values() if r.admin != RETIRED]
        return 2 * sum(map(self.monitor.has_reported, in_use)) > len(in_use)

    def lost_clusters(self) -> list[str]:
        """Return the IDs of the clusters whose metadata etcd appears to have lost.

        These are the clusters whose disks have recently contacted this MDS while it has no chunkservers of its own.
        """
        now = self.clock.monotonic()
        grace = self.config.heartbeat.grace
        if self.tables.chunkservers:
            return []
        return sorted(cluster for cluster, last in self.foreign_clusters.items() if now - last < grace)

    def unknown_copysets(self) -> list[CopysetKey]:
        """Return the copysets that are missing from the metadata although chunkservers report replicas of them.

        Restored or outdated metadata lacks a copyset that was created later, if all its members were down. Such a
        copyset may hold data. Retired chunkservers and deleted pools are ignored.
        """
        tables = self.tables
        holders = self.monitor.holders
        deleted = {*tables.deleted_pools, *(pool.id for pool in tables.pools.values() if pool.deleting)}
        return sorted(
            key
            for key in holders.keys() - tables.copysets.keys()
            if key[0] not in deleted and any(tables.chunkservers[each].admin != RETIRED for each in holders[key])
        )

    def scheduler_enabled(self, name: str) -> bool:
        configured: bool = getattr(self.config.schedulers, name)
        return self.tables.schedulers.get(name, configured)

    def next_epoch(self, previous: int) -> int:
        """Return the next fencing epoch or writer generation of a volume, which is greater than `previous`.

        The result is at least the wall time in seconds, so that values issued just before a loss of metadata are not
        issued again. A clock that is decades ahead is ignored, because these values have only 32 bits.
        """
        now = int(self.clock.wall())
        return max(previous + 1, now if now < MAX_PLAUSIBLE_TIME else 0)

    # ---- Pools and capacity

    def block_pools(self) -> list[PoolRecord]:
        """Return the pools in which volumes can allocate segments."""
        return [p for p in self.tables.pools.values() if p.kind == BLOCK and self.is_open(p)]

    def is_open(self, pool: PoolRecord) -> bool:
        """Return whether new data may be placed in the pool."""
        return pool.complete and pool.id not in self.closing_pools

    def describe_local_losses(self, pool: PoolRecord) -> str:
        """Return which disks or replicas of a local pool are lost, at least for now, or "" if none is."""
        return local_disks.describe_pool_losses(self.tables, self.monitor, pool, self.clock.monotonic())

    def is_lost_local(self, key: CopysetKey) -> bool:
        """Return whether a copyset is in a local pool, and its disk or replica is lost, at least for now."""
        return bool(local_disks.describe_loss(self.tables, self.monitor, key, self.clock.monotonic()))

    def suggest_abandoning(self) -> str:
        """Return advice to run `curve pool abandon` if a local pool has lost a disk, and otherwise "".

        It is appended to messages about operations that wait for all disks.
        """
        return local_disks.suggest_abandoning(self.tables, self.monitor, self.clock.monotonic())

    @contextmanager
    def allocating_in(self, pool: int) -> Iterator[None]:
        """Prevent the pool's deletion between choosing it and committing the allocation."""
        self.allocating[pool] += 1
        try:
            yield
        finally:
            self.allocating[pool] -= 1

    def find_pool(self, name: str, kind: int = BLOCK) -> PoolRecord | None:
        """Return the pool with this name and kind if new data may be placed in it."""
        pool = self.tables.pool_named(name)
        return pool if pool is not None and pool.kind == kind and self.is_open(pool) else None

    def require_pool(self, name: str) -> PoolRecord:
        """Return the volume pool with this name, or raise FailedPrecondition if there is none that accepts new data."""
        pool = self.find_pool(name)
        if pool is None:
            names = {f"{split_pool_name(p.name)[0]}@NODE" if p.is_local else p.name for p in self.block_pools()}
            known = ", ".join(sorted(names))
            hint = f"Create it, or use one of: {known}" if known else f"Create it first: curve pool create {name}"
            raise FailedPrecondition(f"there is no pool {name!r} for volumes", where=f"pool {name}", todo=hint)
        return pool

    def members_of_pool(self, pool: PoolRecord) -> list[int]:
        """Return the IDs of the chunkservers that hold copysets of the pool."""
        return sorted(self.tables.members_in.get(pool.id, ()))

    def disk_usage(self, chunkserver: int) -> tuple[int, int]:
        """Return a chunkserver's (capacity, used) bytes from its last heartbeat.

        Before the first heartbeat, return the capacity that is stored in etcd, and 0 used bytes.
        """
        state = self.monitor.servers.get(chunkserver)
        if state is not None and state.beat.capacity:
            return state.beat.capacity, state.beat.used
        record = self.tables.chunkservers.get(chunkserver)
        return (record.capacity if record else 0), 0

    def pool_used(self, pool: PoolRecord) -> int:
        """Return the used bytes of the pool's disks, after replication."""
        return sum(self.disk_usage(member)[1] for member in self.members_of_pool(pool)) // pool.replicas

    def pool_capacity(self, pool: PoolRecord, *, with_offline: bool = False) -> int:
        """Return the usable capacity of the pool in bytes, after replication."""
        now = self.clock.monotonic()
        present: list[capacity.Disk] = []
        lost: list[capacity.Disk] = []
        for member in self.members_of_pool(pool):
            record = self.tables.chunkservers.get(member)
            if record is None or record.admin == RETIRED:
                continue
            disks = lost if not with_offline and self.monitor.online(member, now) is OnlineState.OFFLINE else present
            disks.append(capacity.Disk(record.zone, record.machine, self.disk_usage(member)[0]))
        counted = capacity.counted_disks(present, lost, pool.replicas, pool.zones)
        return capacity.usable_bytes(counted, pool.replicas, pool.zones)

    def scatter_width(self, chunkserver: int) -> int:
        """Return the number of other chunkservers with which this one shares a copyset."""
        tables = self.tables
        version, width = self._scatter_widths.get(chunkserver, (0, 0))
        if version != tables.versions[chunkserver]:
            keys = tables.copysets_of.get(chunkserver, ())
            width = len({member for key in keys for member in tables.copysets[key].members} - {chunkserver})
            self._scatter_widths[chunkserver] = tables.versions[chunkserver], width
        return width

    def provisioned_bytes(self, pool: str) -> int:
        """Return the bytes that are charged to the volumes of a pool or reserved for requests in progress."""
        return self.ledger.totals(pool).charged + self.reserved_bytes.get(pool, 0)

    def unprovisioned_bytes(self, pool: str, *, with_offline: bool = False) -> int:
        """Return the bytes that can still be provisioned in a pool, counting as free what purging the trash frees.

        Raises:
            FailedPrecondition: There is no such pool.
        """
        return capacity.unprovisioned_bytes(
            capacity=self.pool_capacity(self.require_pool(pool), with_offline=with_offline),
            provisioned=self.provisioned_bytes(pool) - self.ledger.totals(pool).reclaimable,
            over_provisioning=self.config.over_provisioning,
        )

    def installed_capacity(self, pool: str) -> int:
        """Return the usable bytes of a pool including its offline disks, so that an outage does not reduce it."""
        return self.pool_capacity(self.require_pool(pool), with_offline=True)

    @contextmanager
    def reserve_space(
        self, pool: str, size: int, tenant: str = "", *, inherited: int = 0, recovered: int = 0
    ) -> Iterator[None]:
        """Reserve `size` bytes while a volume is being created or extended, so that they cannot be provisioned twice.

        If the pool is too full, volumes in the trash are chosen to make room. They are purged only if the `with` block
        ends without an error.

        Args:
            tenant: Who needs the space; see `ledger.tenant_of`.
            inherited: The part of `size` that is charged to deleted volumes now, and that the new volume takes over.
            recovered: The ID of a volume that must not be purged, because the space is for its recovery.

        Raises:
            PoolFull: The bytes do not fit.
            Unavailable: That depends on deleted volumes which have not been measured yet.
            FailedPrecondition: There is no such pool.
        """
        usable = self.pool_capacity(self.require_pool(pool))
        factor = self.config.over_provisioning
        provisioned = self.provisioned_bytes(pool) - inherited
        freed = 0
        chosen: list[int] = []
        if size and (missing := provisioned + size - int(usable * factor)) > 0:
            # An estimate can be far too high, so it must not cause a purge or a final refusal.
            if estimates := self.ledger.totals(pool).estimates:
                raise Unavailable(
                    f"cannot tell yet whether {format_size(size)} fit: the space of {estimates} deleted volumes is "
                    "still being measured",
                    where=f"pool {pool}",
                    todo="Retry. If chunkservers are down, start them, or empty the trash: curve volume purge",
                )
            chosen, freed = trash.choose_to_purge(
                self.ledger, pool, self.installed_capacity(pool), missing,
                tenant=tenant, may_purge=lambda volumes: recovered not in volumes,
            )  # fmt: skip
        capacity.check_provisioning(
            pool=pool, capacity=usable, provisioned=provisioned - freed, requested=size, over_provisioning=factor,
            protected=self.ledger.totals(pool).reclaimable - freed,
        )  # fmt: skip
        self.ledger.begin_early_purge(chosen)
        self.reserved_bytes[pool] = self.reserved_bytes.get(pool, 0) + size - inherited
        try:
            yield
        except BaseException:
            self.ledger.cancel_early_purge(chosen)
            raise
        finally:
            self.reserved_bytes[pool] -= size - inherited
        self.early_purges.update(chosen)

    def purge_early(self, volumes: list[int]) -> None:
        """Have these volumes in the trash purged, and count their space as free from now on."""
        self.ledger.begin_early_purge(volumes)
        self.early_purges.update(volumes)
