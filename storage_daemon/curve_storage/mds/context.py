"""The core that all services of the MDS share during one leadership term.

State that belongs to one feature, such as the progress of its work, is kept by that feature's service instead.
`leader_term` passes each service the others that it uses.

`tables` has the records from etcd, `monitor` what the heartbeats have reported, and `operations` the replica moves and
leader transfers in progress. A disk is served by one or more *processes*, each with a chunkserver ID and record of its
own. A *local pool* keeps one replica of each volume, on the node of the volume's pod.
"""

import asyncio
import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Protocol

from curve_storage.mds.config import MdsConfig
from curve_storage.mds.master_keys import MasterKeys
from curve_storage.mds.state.cluster_state import ClusterState
from curve_storage.mds.state.locks import KeyedLocks
from curve_storage.mds.state.records import ChunkServerRecord, EntryRecord, PoolRecord
from curve_storage.mds.state.tables import CopysetKey, Tables
from curve_storage.mds.view import local_disks
from curve_storage.mds.view.builder import RETIRED
from curve_storage.mds.view.cluster_time import ClusterClock
from curve_storage.mds.view.operations import Operations
from curve_storage.mds.view.reports import ClusterMonitor, LivenessTimeouts
from curve_storage.wire import epochs

MAX_PLAUSIBLE_TIME = 3 << 30
"""The latest plausible wall time, in seconds since 1970 (the year 2072). A later clock is not used for IDs."""


class Signer(Protocol):
    """Signs access tokens. `wire.token.Keyring` implements it."""

    def sign(self, scope: str, *, epoch: int, rights: str, expires: float) -> bytes: ...


@dataclass(slots=True)
class MdsContext:
    """The configuration, records, chunkserver reports and locks that the services of a leadership term share."""

    config: MdsConfig
    # The local clock, corrected by the times that chunkservers report.
    clock: ClusterClock
    state: ClusterState
    signer: Signer
    rng: random.Random
    master_keys: MasterKeys = field(default_factory=MasterKeys)
    # One lock per *entry*, which is a volume or a directory of volumes, by ID. It is held for every change of that.
    locks: KeyedLocks = field(default_factory=KeyedLocks)
    # Protects changes of chunkserver, pool and copyset records.
    topology_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    monitor: ClusterMonitor = field(init=False)
    operations: Operations = field(init=False)
    on_event: Callable[[str, dict[str, object]], None] = lambda event, fields: None

    def __post_init__(self) -> None:
        beat = self.config.heartbeat
        limits = LivenessTimeouts(beat.unhealthy_after, beat.offline_after, beat.grace, self.config.schedulers.cooling)
        self.monitor = ClusterMonitor(limits, self.clock.monotonic())
        schedulers = self.config.schedulers
        self.operations = Operations(schedulers.transfer_timeout, schedulers.change_timeout)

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
            for key in holders.keys() - tables.copysets.keys() - tables.lost_copysets.keys()
            if key[0] not in deleted and any(tables.chunkservers[each].admin != RETIRED for each in holders[key])
        )

    def scheduler_enabled(self, name: str) -> bool:
        configured: bool = getattr(self.config.schedulers, name)
        return self.tables.schedulers.get(name, configured)

    def wall_seconds(self) -> int:
        """Return the wall time in seconds, as a starting point for counters, or 1 if the clock is implausible."""
        return self.next_version(0)

    def next_version(self, previous: int) -> int:
        """Return a successor of `previous` for a number that must never repeat, such as the version of a cut or a key.

        A *cut* is the command that tells a copyset which snapshots a volume has.

        The result is at least the wall time in seconds, so that values issued just before a loss of metadata are not
        issued again. A clock that is decades ahead is ignored, because these values have only 32 bits.
        """
        now = int(self.clock.wall())
        return max(previous + 1, now if now < MAX_PLAUSIBLE_TIME else 0)

    def next_epoch(self, previous: int) -> int:
        """Return the epoch that follows `previous`, the latest one of a volume. See `wire.epochs`."""
        return epochs.next_epoch(previous, self.wall_seconds())

    def next_epoch_after_loss(self, highest_known: int) -> int:
        """Return an epoch that also exceeds those of a volume that only lost disks and lost metadata have recorded."""
        return epochs.next_epoch_after_loss(highest_known, self.wall_seconds())

    # ---- Pools and disks

    def describe_local_losses(self, pool: PoolRecord) -> str:
        """Return which disks or replicas of a local pool are lost, at least for now, or "" if none is."""
        return local_disks.describe_pool_losses(self.tables, self.monitor, pool, self.clock.monotonic())

    def is_lost_local(self, key: CopysetKey) -> bool:
        """Return whether a copyset is in a local pool, and its disk or replica is lost, at least for now."""
        return bool(local_disks.describe_loss(self.tables, self.monitor, key, self.clock.monotonic()))

    def suggest_rescue(self) -> str:
        """Return advice to run `curve rescue` if a local pool has lost a disk, and otherwise "".

        It is appended to messages about operations that wait for all disks.
        """
        return local_disks.suggest_rescue(self.tables, self.monitor, self.clock.monotonic())

    def members_of_pool(self, pool: PoolRecord) -> list[int]:
        """Return the IDs of all processes of the disks that hold copysets of the pool.

        A process that has no copysets yet is included, because it has taken its capacity from the others on its disk.
        """
        tables = self.tables
        disks = set(map(tables.disk_of, tables.members_in.get(pool.id, ())))
        return sorted(disks.union(*(tables.further_processes.get(disk, ()) for disk in disks)))

    def disk_usage(self, processes: Iterable[ChunkServerRecord]) -> tuple[int, int]:
        """Return the (capacity, used) bytes of a disk's processes together.

        Only this tells how full a disk is, because a process that needs more space takes it from the others.
        """
        usages = [self.process_usage(each.id) for each in processes]
        return sum(capacity for capacity, _ in usages), sum(used for _, used in usages)

    def is_usage_known(self, chunkserver: int) -> bool:
        """Return whether a process has told this leader how many bytes it uses. Its registration does not."""
        state = self.monitor.servers.get(chunkserver)
        return state is not None and bool(state.beat.capacity and (state.beat.used or state.has_full_report))

    def process_usage(self, chunkserver: int) -> tuple[int, int]:
        """Return the (capacity, used) bytes of one process of a disk, from its last heartbeat.

        Before the first heartbeat, return the capacity that is stored in etcd, and 0 used bytes.
        """
        state = self.monitor.servers.get(chunkserver)
        if state is not None and state.beat.capacity:
            return state.beat.capacity, state.beat.used
        record = self.tables.chunkservers.get(chunkserver)
        return (record.capacity if record else 0), 0
