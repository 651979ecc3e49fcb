"""An in-memory MDS: the real services on a dict instead of etcd, with a manual clock and fake chunkservers."""

import random
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest

from curve_storage.clock import ManualClock
from curve_storage.errors import NotLeader, Unavailable
from curve_storage.mds import health
from curve_storage.mds.config import MdsConfig
from curve_storage.mds.leader_term import LeaderTerm
from curve_storage.mds.state.records import PoolRecord
from curve_storage.mds.topology.heartbeat import HeartbeatResult
from curve_storage.mds.topology.metadata_mark import MetadataMark
from curve_storage.mds.topology.orders import Order, OrderKind
from curve_storage.mds.topology.registry import Registration
from curve_storage.mds.view.reports import ReplicaReport, ServerReport
from curve_storage.model.feature_level import LEVEL
from curve_storage.startup.config import EtcdConfig
from curve_storage.units import CHUNKS_PER_SEGMENT, GiB
from curve_storage.wire.messages import MessageType, split_group
from curve_storage.wire.snapshots import VolumeUsage
from tests.support.memory_store import MemoryStore


class EarlyClock(ManualClock):
    """A clock set before 1970, so that time-derived epochs and generations start at 1."""

    ahead = 0.0

    def wall(self) -> float:
        return self.monotonic() - 1e9 + self.ahead


class Signer:
    """A fake token signer that returns the token's fields as readable text."""

    def sign(self, scope: str, *, epoch: int, rights: str, expires: float) -> bytes:
        return f"{scope}|{epoch}|{rights}|{expires:.0f}".encode()


class Disk:
    """A fake chunkserver that registers, sends heartbeats and executes MDS orders."""

    def __init__(self, cluster: MiniCluster, number: int, zone: str, capacity: int) -> None:
        self.cluster = cluster
        self.number = number
        self.zone = zone
        self.capacity = capacity
        self.address = f"10.0.0.{number}:8200"
        self.id = 0
        self.secret = ""
        self.up = True
        self.used = 0
        self.kind = 0
        self.pool = ""
        self.mark = MetadataMark()
        self.state = ServerReport(level=LEVEL)
        self.replicas: dict[tuple[int, int], ReplicaReport] = {}
        self.process = 1
        self.first: Disk | None = None
        """The first process of the same disk, if this is a further one."""

    async def register(self) -> None:
        record = await self.cluster.term.topology.register(
            Registration(
                uuid=f"uuid-{self.number}",
                secret=self.secret,
                address=self.address,
                server=f"server-{(self.first or self).number}",
                zone=self.zone,
                capacity=self.capacity,
                mark=self.mark,
                level=self.state.level,
                kind=self.kind,
                pool=self.pool,
                kept_ms=self.state.kept_ms,
                id=self.id,
                process=self.process,
                first_process_id=self.first.id if self.first else 0,
                first_process_secret=self.first.secret if self.first else "",
            )
        )
        self.id = record.id
        self.secret = record.secret

    async def beat(self, *, full: bool = True, obey: bool = True) -> HeartbeatResult:
        answer = await self.cluster.term.heartbeats.report(
            self.id,
            self.secret,
            address=self.address,
            full=full,
            beat=replace(self.state, capacity=self.capacity, used=self.used),
            replicas=list(self.replicas.items()),
            mark=self.mark,
        )
        self.mark = answer.mark if answer.mark.term else self.mark
        if obey:
            for order in answer.orders:
                self.obey(order)
        return answer

    def obey(self, order: Order) -> None:
        groups = self.cluster.groups
        match order.kind:
            case OrderKind.CREATE:
                if self.id in order.members:
                    groups.setdefault(order.copyset, (1, tuple(sorted(order.members)), order.members[0]))
                self.cluster.holders.setdefault(order.copyset, set()).add(self.id)
            case OrderKind.REMOVE_REPLICA | OrderKind.DELETE_COPYSET:
                self.cluster.holders[order.copyset].discard(self.id)
            case OrderKind.TRANSFER_LEADER:
                epoch, members, _ = groups[order.copyset]
                groups[order.copyset] = (epoch, members, order.target)
            case OrderKind.ADD_PEER | OrderKind.REMOVE_PEER | OrderKind.CHANGE_PEER:
                epoch, members, leader = groups[order.copyset]
                assert order.epoch == epoch
                gone = {order.old} if order.kind is OrderKind.CHANGE_PEER else set()
                if order.kind is OrderKind.REMOVE_PEER:
                    gone = {order.target}
                now = set(members) - gone
                if order.kind is not OrderKind.REMOVE_PEER:
                    now.add(order.target)
                if leader in gone:
                    leader = min(now)
                groups[order.copyset] = (epoch + 1, tuple(sorted(now)), leader)
        self.cluster.sync()


class MiniCluster:
    """An MDS leader and its fake chunkservers. This object also serves as the MDS's transport to the chunkservers."""

    def __init__(self, config: MdsConfig, clock: ManualClock) -> None:
        self.config = config
        self.clock = clock
        self.pairs: dict[str, bytes] = {}
        self.disks: list[Disk] = []
        # Each Raft group maps to its configuration epoch, its members and its leader.
        self.groups: dict[tuple[int, int], tuple[int, tuple[int, ...], int]] = {}
        self.holders: dict[tuple[int, int], set[int]] = {}
        self.frames: list[tuple[int, tuple[int, int], dict[str, object]]] = []
        self.events: list[tuple[str, dict[str, object]]] = []
        self.before_frame: Callable[[int, tuple[int, int]], None] = lambda kind, key: None
        # What each volume stores. Its first copyset reports all of it.
        self.usage: dict[int, VolumeUsage] = {}
        self.term_number = 0

    async def lead(self, *, background: bool = False, settled: Callable[[], Any] | None = None) -> LeaderTerm:
        """Start a new MDS leader that knows only the persisted state."""
        if self.term_number:
            self.store.leader = False
            self.term.close()
        self.term_number += 1
        self.store = MemoryStore(self.pairs)
        self.term = LeaderTerm(
            self.config,
            self.clock,
            self.store,
            Signer(),
            self,
            rng=random.Random(self.term_number),
            on_event=lambda event, fields: self.events.append((event, fields)),
            wait_for_leadership=settled,
        )
        await self.term.start(background=background)
        return self.term

    async def call(self, address: str, type: int, meta: bytes, timeout: float) -> bytes:
        """Deliver a request to a fake chunkserver."""
        disk = next((d for d in self.disks if d.address == address and d.up), None)
        if disk is None:
            # Advance the clock, because nothing else does while the caller retries.
            self.clock.advance(0.3)
            raise Unavailable("connection refused", where=address)
        body = msgspec.msgpack.decode(meta)
        key = split_group(body["group"])
        _, members, leader = self.groups[key]
        if leader != disk.id:
            raise NotLeader("not the leader", leader=str(leader))
        online = {d.id for d in self.disks if d.up}
        if len(online & set(members)) <= len(members) // 2:
            self.clock.advance(timeout)
            raise Unavailable("no quorum", where=address)
        if type == MessageType.USAGE:
            copysets = self.term.context.tables.copysets_with_layers
            return msgspec.msgpack.encode({v: usage for v, usage in self.usage.items() if copysets(v)[:1] == [key]})
        self.before_frame(type, key)
        self.frames.append((MessageType(type), key, body))
        return b""

    def sync(self) -> None:
        """Recompute each chunkserver's replica reports from the Raft groups."""
        for disk in self.disks:
            disk.replicas = {}
            for key, holders in self.holders.items():
                if disk.id in holders and key in self.groups:
                    epoch, members, leader = self.groups[key]
                    disk.replicas[key] = ReplicaReport(
                        leader=leader == disk.id, term=epoch, epoch=epoch, voters=members, last_index=1
                    )

    def lose(self, disk: Disk) -> None:
        """Take a chunkserver offline and move its leaderships to other members."""
        disk.up = False
        for key, (epoch, members, leader) in self.groups.items():
            if leader == disk.id:
                self.groups[key] = (epoch, members, next(m for m in members if m != disk.id))
        self.sync()

    async def add_disks(
        self, count: int, zones: int = 3, capacity: int = 100 * GiB, kind: int = 0, pool: str = ""
    ) -> None:
        for _ in range(count):
            number = len(self.disks) + 1
            disk = Disk(self, number, f"zone-{number % zones}", capacity)
            disk.kind = kind
            disk.pool = pool
            self.disks.append(disk)
            await disk.register()
            await disk.beat()

    async def add_process(self, first: Disk, number: int) -> Disk:
        """Start a further process on the disk of `first`."""
        process = Disk(self, len(self.disks) + 1, first.zone, first.capacity)
        process.pool = first.pool
        process.process = number
        process.first = first
        await process.register()
        self.disks.append(process)
        await process.beat()
        return process

    async def beats(self, rounds: int = 1) -> None:
        for _ in range(rounds):
            self.clock.advance(1.0)
            for disk in self.disks:
                if disk.up:
                    await disk.beat()

    async def drive(self, rounds: int = 40) -> None:
        """Run heartbeats and scheduler rounds until no operation is running."""
        for _ in range(rounds):
            await self.beats()
            busy = self.term.scheduler_loop.run_once() or self.term.context.operations.running
            if not await self.term.pool_growth.grow_pools() and not busy:
                await self.beats()
                return

    def words(self) -> tuple[str, list[str]]:
        """Return the cluster health and its reason codes."""
        reasons = self.term.health.evaluate()
        return health.overall_health(reasons), [reason.code for reason in reasons]

    async def with_pool(self, disks: int = 3, copysets: int = 6, capacity: int = 100 * GiB, **more: int) -> None:
        await self.add_disks(disks, capacity=capacity)
        await self.term.pool_creation.create_pool("default", copysets=copysets, **more)
        await self.beats(3)

    async def add_pool(self, name: str, copysets: int = 4, replicas: int = 3) -> PoolRecord:
        """Create a pool on three new disks of 100 GiB."""
        await self.add_disks(3, pool=name)
        pool = await self.term.pool_creation.create_pool(name, copysets=copysets, replicas=replicas)
        await self.beats(3)
        return pool

    def fences(self) -> list[tuple[int, int, tuple[int, int]]]:
        """Return the volume, epoch and copyset of every FENCE request, in the order of delivery."""
        return [(b["volume"], b["epoch"], key) for kind, key, b in self.frames if kind == MessageType.FENCE]  # type: ignore[misc]


@pytest.fixture
def config(tmp_path: Path) -> MdsConfig:
    return MdsConfig(
        name="m1",
        advertise="127.0.0.1:6700",
        etcd=EtcdConfig(endpoints=["127.0.0.1:2379"]),
        keyring=tmp_path / "keys",
        fence_timeout=2.0,
        # Spread each segment as widely as possible, so that even a small volume has many copysets to fence.
        copysets_per_segment=CHUNKS_PER_SEGMENT,
    )


@pytest.fixture
def clock() -> ManualClock:
    return EarlyClock()


@pytest.fixture
async def cluster(config: MdsConfig, clock: ManualClock) -> MiniCluster:
    made = MiniCluster(config, clock)
    await made.lead()
    return made


@pytest.fixture
async def pooled(cluster: MiniCluster) -> MiniCluster:
    await cluster.with_pool()
    return cluster
