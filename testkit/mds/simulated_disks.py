"""A real MDS with simulated disks that execute its orders and fill up as segments are written."""

import random
import time
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path

from curve_storage.clock import ManualClock
from curve_storage.errors import NoSpace
from curve_storage.mds.config import MdsConfig
from curve_storage.mds.leader_term import LeaderTerm
from curve_storage.mds.state.records import EntryRecord, PoolRecord, SegmentRecord, pack_ids
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.topology.metadata_mark import NO_MARK, MetadataMark
from curve_storage.mds.topology.orders import Order, OrderKind
from curve_storage.mds.topology.registry import Registration
from curve_storage.mds.view.model import StepKind
from curve_storage.mds.view.operations import ChangeState
from curve_storage.mds.view.reports import DiskState, ReplicaReport, ServerReport
from curve_storage.model.feature_level import LEVEL
from curve_storage.startup.config import EtcdConfig
from curve_storage.units import CHUNK_SIZE, CHUNKS_PER_SEGMENT, SEGMENT_SIZE, GiB
from testkit.mds.fake_cluster import CountingStore, NullTransport, Signer

Layout = list[tuple[str, int]]
"""The zone and the size in GiB of some disks. Each disk is in a machine of its own."""

COPY_ROUNDS = 2
"""The number of rounds that it takes to copy a replica that holds data."""
FILL_ROUNDS = 100
"""The number of rounds in which clients write as much as the pool's capacity."""
_QUIET_ROUNDS = 8
_MAX_ROUNDS = 3000
_VOLUME = EntryRecord(id=99, parent=1, name="volume", pool="default")


def nodes(first: int, sizes: Iterable[int]) -> Layout:
    """Return one disk of each size, each in a zone of its own, which is the default for Kubernetes nodes."""
    return [(f"node-{number}", size) for number, size in enumerate(sizes, first)]


@dataclass
class Disk:
    """A simulated chunkserver. `changed` are the copysets that its next heartbeat reports."""

    id: int
    secret: str
    capacity: int
    used: int = 0
    replicas: set[CopysetKey] = field(default_factory=set)
    changed: set[CopysetKey] = field(default_factory=set)
    send_all: bool = True
    mark: MetadataMark = NO_MARK


@dataclass
class Group:
    """A simulated Raft group. `change` is the running membership change, which ends in round `change_ends`."""

    voters: tuple[int, ...]
    leader: int
    term: int = 1
    epoch: int = 1
    size: int = 0
    holders: set[int] = field(default_factory=set)
    change: Order | None = None
    change_ends: int = 0


class SimulatedPool:
    """One pool on simulated disks. Time passes in rounds, each with one heartbeat per disk and one scheduler run.

    Attributes:
        moved: The bytes of all replicas that have been moved.
        longest_run: The CPU seconds of the longest run of the schedulers.
        longest_part: The most CPU seconds for which the schedulers have run without a pause.
    """

    def __init__(self, seed: int = 1) -> None:
        etcd = EtcdConfig(endpoints=["127.0.0.1:2379"])
        config = MdsConfig(name="mds", advertise="127.0.0.1:6700", etcd=etcd, keyring=Path("/nonexistent"))
        self.clock = ManualClock()
        self.term = LeaderTerm(config, self.clock, CountingStore(), Signer(), NullTransport(), rng=random.Random(seed))
        self.context = self.term.context
        self.disks: dict[int, Disk] = {}
        self.groups: dict[CopysetKey, Group] = {}
        self.written = self.moved = self.rounds = 0
        self.stopped: set[int] = set()
        self.longest_run = self.longest_part = 0.0

    @property
    def pool(self) -> PoolRecord:
        return next(iter(self.context.tables.pools.values()))

    @property
    def capacity(self) -> int:
        """The usable bytes that the MDS reports."""
        return self.term.space.pool_capacity(self.pool)

    async def start(self, layout: Layout, *, replicas: int = 3, zones: int = 3) -> None:
        """Start the MDS and create the pool on these disks."""
        await self.term.start(background=False)
        await self.add(layout)
        await self.term.pool_creation.create_pool("default", replicas=replicas, zones=zones)
        await self.settle()

    async def add(self, layout: Layout) -> None:
        for zone, size in layout:
            name = f"disk-{len(self.context.tables.chunkservers)}"
            record = await self.term.topology.register(
                Registration(name, "", f"{name}:8200", name, zone, capacity=size * GiB, level=LEVEL)
            )
            self.disks[record.id] = Disk(record.id, record.secret, size * GiB)

    async def settle(self) -> None:
        """Let rounds pass until the schedulers have nothing to do. Raise AssertionError if they never finish."""
        quiet = 0
        for _ in range(_MAX_ROUNDS):
            quiet = 0 if await self.round() else quiet + 1
            if quiet == _QUIET_ROUNDS:
                return
        raise AssertionError(f"the schedulers are still moving replicas after {_MAX_ROUNDS} rounds")

    async def fill(self, fraction: float = 1.0) -> float:
        """Write segments until that fraction of the capacity is used or a write would wait, and return the fraction."""
        capacity = self.capacity
        while True:
            for _ in range(max(1, capacity // SEGMENT_SIZE // FILL_ROUNDS)):
                if self.written + SEGMENT_SIZE > fraction * capacity or not self._write_segment():
                    await self.round()
                    return self.written / capacity
            await self.round()

    async def round(self) -> bool:
        """Simulate one interval of the schedulers, and return whether replicas are being created or moved."""
        self.rounds += 1
        self.clock.advance(self.context.config.schedulers.interval)
        for key, group in self.groups.items():
            if group.change is not None and group.change_ends <= self.rounds:
                self._finish_change(key, group, group.change)
        for disk in self.disks.values():
            if disk.id not in self.stopped:
                await self._send_heartbeat(disk)
        self._schedule()
        await self.term.pool_growth.grow_pools()
        steps = self.context.operations.steps().values()
        moving = any(step.kind is not StepKind.TRANSFER_LEADER or step.scheduler != "leader" for step in steps)
        return moving or bool(self.context.tables.unestablished)

    def stop(self, disks: set[int]) -> None:
        """End the heartbeats of these disks. Their copysets elect other leaders where they have a majority."""
        self.stopped |= disks
        for key, group in self.groups.items():
            running = [voter for voter in group.voters if voter not in self.stopped]
            if group.leader in disks and 2 * len(running) > len(group.voters):
                group.leader, group.term = running[key[1] % len(running)], group.term + 1
                self._announce(key)

    def _schedule(self) -> None:
        times = [time.process_time()]
        times += (time.process_time() for _ in self.term.scheduler_loop.run_in_parts([]))
        times.append(time.process_time())
        self.longest_run = max(self.longest_run, times[-1] - times[0])
        self.longest_part = max(self.longest_part, *(end - began for began, end in pairwise(times)))

    def _write_segment(self) -> bool:
        try:
            pool, copysets = self.term.segments.choose(_VOLUME)
        except NoSpace:
            return False
        shares = {key: chunks * CHUNK_SIZE for key, chunks in Counter(copysets).items()}
        needed = Counter[int]()
        for key, size in shares.items():
            needed.update(dict.fromkeys(self.groups[key].voters, size))
        if any(self.disks[voter].used + size > self.disks[voter].capacity for voter, size in needed.items()):
            return False
        index = self.written // SEGMENT_SIZE
        ids = pack_ids([copyset for _, copyset in copysets])
        self.context.tables.put(
            SegmentRecord(
                volume=_VOLUME.id, index=index, pool=pool.id, first_chunk=index * CHUNKS_PER_SEGMENT, copysets=ids
            )
        )
        self.written += SEGMENT_SIZE
        for key, size in shares.items():
            group = self.groups[key]
            group.size += size
            for holder in group.holders:
                self.disks[holder].used += size
            self.disks[group.leader].changed.add(key)
        return True

    async def _send_heartbeat(self, disk: Disk) -> None:
        state = DiskState.FULL if disk.used >= disk.capacity else DiskState.NORMAL
        keys = sorted(disk.replicas if disk.send_all else disk.changed & disk.replicas)
        reply = await self.term.heartbeats.report(
            disk.id,
            disk.secret,
            address="",
            full=disk.send_all,
            beat=ServerReport(disk=state, capacity=disk.capacity, used=disk.used, level=LEVEL),
            replicas=[(key, self._report(disk, self.groups[key])) for key in keys],
            mark=disk.mark,
        )
        disk.changed = set()
        disk.send_all = reply.want_full
        disk.mark = reply.mark
        for order in reply.orders:
            self._execute(disk, order)

    @staticmethod
    def _report(disk: Disk, group: Group) -> ReplicaReport:
        leads = group.leader == disk.id
        return ReplicaReport(
            leads,
            group.term,
            group.epoch,
            group.voters,
            learners=(group.change.target,) if group.change else (),
            change=ChangeState.RUNNING if leads and group.change else ChangeState.NONE,
            size=group.size if leads else None,
        )

    def _execute(self, disk: Disk, order: Order) -> None:
        key = order.copyset
        if key not in self.groups:
            self.groups[key] = Group(tuple(sorted(order.members)), order.members[0])
        group = self.groups[key]
        match order.kind:
            case OrderKind.CREATE:
                disk.replicas.add(key)
                disk.used += group.size
                group.holders.add(disk.id)
            case OrderKind.REMOVE_REPLICA:
                assert disk.id not in group.voters, "the MDS has ordered a member to delete its replica"
                disk.replicas.remove(key)
                disk.used -= group.size
                disk.send_all = True
                group.holders.remove(disk.id)
            case OrderKind.TRANSFER_LEADER:
                group.leader, group.term = order.target, group.term + 1
            case OrderKind.CHANGE_PEER:
                group.change, group.change_ends = order, self.rounds + (COPY_ROUNDS if group.size else 0)
            case _:
                raise AssertionError(f"unexpected order: {order}")
        self._announce(key)

    def _finish_change(self, key: CopysetKey, group: Group, order: Order) -> None:
        group.voters = tuple(sorted({*group.voters, order.target} - {order.old}))
        group.epoch = group.epoch + 1
        group.change = None
        if group.leader == order.old:
            group.leader, group.term = order.target, group.term + 1
        self.moved += group.size
        self._announce(key)

    def _announce(self, key: CopysetKey) -> None:
        for holder in self.groups[key].holders:
            self.disks[holder].changed.add(key)
