"""Tests with hundreds of chunkservers: schedulers converge without needless moves, and indexes match full scans."""

import asyncio
import random

import msgspec
import pytest

from curve_storage.mds import copyset_survey, scheduler_loop
from curve_storage.mds.api import convert
from curve_storage.mds.config import MdsConfig
from curve_storage.mds.metrics import MdsMetrics
from curve_storage.mds.schedulers import copyset_balance, leader_balance, recover, relocation, replica_count
from curve_storage.mds.state.records import ChunkServerRecord, CopysetRecord, EntryRecord, SegmentRecord, pack_ids
from curve_storage.mds.view.builder import PENDING, LazyCopysetViews, build_view, find_suspect_copysets
from curve_storage.mds.view.model import ClusterView, Step, StepKind
from curve_storage.model.feature_level import LEVEL
from curve_storage.proto import mds_pb2 as pb
from testkit.mds.fake_cluster import CAPACITY, BigCluster, Size
from testkit.mds.simulated_disks import SimulatedPool, nodes
from tests.support.loop_steps import count_per_step

Key = tuple[int, int]
TOLERANCE = 0.05


class SimulatedCluster(BigCluster):
    """Simulated chunkservers that execute orders immediately.

    `groups` holds each copyset's actual epoch and members, and `held` tracks which chunkservers have replicas.
    """

    def __init__(self, size: Size, seed: int) -> None:
        super().__init__(size, seed)
        self.groups: dict[Key, tuple[int, tuple[int, ...]]] = {}
        self.held: dict[int, set[Key]] = {}
        self.silent: set[int] = set()
        # These are the copysets whose changes each chunkserver has not reported yet.
        self.news: dict[int, set[Key]] = {}
        self.want_full: set[int] = set()

    async def start(self) -> None:
        await super().start()
        for key, record in self.term.context.tables.copysets.items():
            self.groups[key] = (record.epoch, record.members)
            for member in record.members:
                self.held.setdefault(member, set()).add(key)

    def report(self, chunkserver: int, *, full: bool, changed: int = 0) -> bytes:
        tables = self.term.context.tables
        keys = self.held.get(chunkserver, set())
        if not full:
            keys = keys & self.news.get(chunkserver, set())
        return pb.HeartbeatRequest(
            chunkserver_id=chunkserver,
            secret=tables.chunkservers[chunkserver].secret,
            address=self.address(chunkserver),
            full=full,
            level=LEVEL,
            copysets=[
                pb.CopysetReport(
                    pool_id=key[0], copyset_id=key[1], leader=self.leader[key] == chunkserver,
                    term=self.groups[key][0], epoch=self.groups[key][0], voters=self.groups[key][1],
                )
                for key in sorted(keys)
            ],
            capacity=CAPACITY, used=0, format_percent=100, version="1.2.3",
        ).SerializeToString()  # fmt: skip

    async def round(self) -> None:
        """Simulate one second in which every chunkserver sends a heartbeat and executes its orders."""
        self.clock.advance(1)
        for number in sorted(self.term.context.tables.chunkservers.keys() - self.silent):
            reply = await self.process_heartbeat(self.report(number, full=number in self.want_full))
            self.want_full.discard(number)
            self.news.pop(number, None)
            if reply.want_full:
                self.want_full.add(number)
            for order in reply.orders:
                self.obey(number, order)

    def obey(self, chunkserver: int, order: pb.CopysetOrder) -> None:
        key = (order.pool_id, order.copyset_id)
        epoch, members = self.groups[key]
        kinds = pb.CopysetOrder
        if order.kind == kinds.CREATE:
            self.held.setdefault(chunkserver, set()).add(key)
            self.changed(key)
        elif order.kind == kinds.REMOVE_REPLICA:
            assert chunkserver not in members, "a member's data must not be deleted"
            self.lose(chunkserver, key)
        elif order.kind == kinds.TRANSFER_LEADER:
            assert order.target in members
            self.leader[key] = order.target
            self.groups[key] = (epoch + 1, members)
            self.changed(key)
        else:
            assert order.epoch == epoch
            gone = {kinds.CHANGE_PEER: order.old, kinds.REMOVE_PEER: order.target}.get(order.kind, 0)
            assert not gone or gone in members
            if order.kind != kinds.REMOVE_PEER:
                assert key in self.held[order.target], "the new member has its replica first"
            come = () if order.kind == kinds.REMOVE_PEER else (order.target,)
            now = tuple(sorted({*members, *come} - {gone}))
            self.groups[key] = (epoch + 1, now)
            if self.leader[key] == gone:
                self.leader[key] = now[0]
            self.changed(key)

    def changed(self, key: Key) -> None:
        for number, keys in self.held.items():
            if key in keys:
                self.news.setdefault(number, set()).add(key)

    def lose(self, chunkserver: int, key: Key) -> None:
        self.held[chunkserver].discard(key)
        self.want_full.add(chunkserver)

    def loads(self, numbers: set[int]) -> dict[int, int]:
        found = dict.fromkeys(numbers, 0)
        for _, members in self.groups.values():
            for member in members:
                if member in found:
                    found[member] += 1
        return found


async def scrambled(
    seed: int, zones: int, per_zone: int, replicas: int
) -> tuple[SimulatedCluster, set[int], set[int], set[int]]:
    """Build a cluster with two lost, one draining and three empty chunkservers, and random leaders.

    Returns the cluster and the lost, draining and new chunkservers.
    """
    rng = random.Random(seed)
    cluster = SimulatedCluster(Size(zones, per_zone, replicas), seed)
    await cluster.start()
    core = cluster.term.context
    numbers = sorted(core.tables.chunkservers)
    # Both lost chunkservers are in the same zone, so no copyset loses its quorum.
    lost = {numbers[0], numbers[zones]}
    (draining,) = rng.sample([n for n in numbers if n not in lost], 1)
    core.tables.put(replace_admin(core.tables.chunkservers[draining]))
    new = set()
    for zone in rng.sample(range(zones), 3):
        number = len(core.tables.chunkservers) + 1
        core.tables.put(
            ChunkServerRecord(
                id=number, uuid=f"new-{number}", secret=f"{number:032x}", address=cluster.address(number),
                server=f"server-{number}", zone=f"zone-{zone}", pool="default",
                capacity=CAPACITY, version="1.2.3", confirmed=True,
            )
        )  # fmt: skip
        new.add(number)
    for key, (_, members) in cluster.groups.items():
        cluster.leader[key] = rng.choice([m for m in members if m not in lost] or list(members))
    cluster.silent = lost
    cluster.want_full = set(core.tables.chunkservers)
    await cluster.round()
    cluster.clock.advance(core.config.heartbeat.offline_after)
    for _ in range(15):
        await cluster.round()
    return cluster, lost, {draining}, new


def replace_admin(record: ChunkServerRecord) -> ChunkServerRecord:
    return msgspec.structs.replace(record, admin=PENDING)


def limits_raised(config: MdsConfig) -> MdsConfig:
    schedulers = config.schedulers.model_copy(update={"leader_transfers": 200})
    return config.model_copy(update={"schedulers": schedulers})


def plain(cluster: BigCluster) -> ClusterView:
    """Build the scheduler's view by a full scan, without indexes."""
    indexed = lazy(cluster)
    return ClusterView(indexed.nodes, dict(indexed.groups.items()), dict(indexed.steps), per_node=1)


def lazy(cluster: BigCluster) -> ClusterView:
    core = cluster.term.context
    return build_view(core.tables, core.monitor, core.operations.steps(), now=core.clock.monotonic(), per_node=1)


def wanted(picture: ClusterView) -> list[list[Step]]:
    return [
        recover.recover(picture),
        replica_count.adjust_replica_counts(picture),
        relocation.drain(picture),
        copyset_balance.balance(picture, TOLERANCE),
        leader_balance.balance_leaders(picture, 50),
    ]


@pytest.mark.medium
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("seed", "zones", "per_zone", "replicas"), [(1, 6, 50, 6), (2, 12, 10, 9), (3, 9, 8, 20)])
async def test_schedulers_converge_from_degraded_large_cluster(
    seed: int, zones: int, per_zone: int, replicas: int
) -> None:
    cluster, lost, draining, new = await scrambled(seed, zones, per_zone, replicas)
    core = cluster.term.context
    # Raise the rate limits, because this test does not check how many rounds convergence takes.
    core.config = limits_raised(core.config)
    gone = lost | draining
    to_move = sum(len({*members} & gone) for _, members in cluster.groups.values())
    using = set(core.tables.chunkservers) - gone
    moved = {"off": 0, "balance": 0}
    quiet = 0
    for _ in range(400):
        loads = cluster.loads(set(core.tables.chunkservers))
        steps = cluster.term.scheduler_loop.run_once()
        for step in steps:
            if step.kind is StepKind.TRANSFER_LEADER:
                continue
            assert step.kind is StepKind.CHANGE_PEER and step.target in using
            if step.old in gone:
                moved["off"] += 1
            else:
                moved["balance"] += 1
                assert loads[step.old] > loads[step.target] + 1, "moved although it makes nothing more even"
        for _ in range(3):
            await cluster.round()
        quiet = 0 if steps or core.operations.running else quiet + 1
        # Require several idle rounds, because a step may be delayed by a cooldown.
        if quiet == 8:
            break
    assert quiet == 8, "the schedulers do not come to rest"
    assert moved["off"] == to_move, "each replica of a lost or drained chunkserver is copied once"
    arrived = cluster.loads(new)
    assert moved["balance"] <= sum(arrived.values()), "only blank chunkservers are filled up"
    after = cluster.loads(using)
    average = sum(after.values()) / len(after)
    assert max(after.values()) - min(after.values()) <= max(1.0, TOLERANCE * average) + 1
    for _, members in cluster.groups.values():
        assert len({core.tables.chunkservers[m].zone for m in members}) == 3 and not gone & {*members}
    for pool in core.tables.pools:
        led: dict[int, int] = {}
        for key, leader in cluster.leader.items():
            if key[0] == pool:
                led[leader] = led.get(leader, 0) + 1
        for key, (_, members) in cluster.groups.items():
            if key[0] == pool:
                assert all(led.get(m, 0) >= led[cluster.leader[key]] - 1 for m in members), "a leader could move"
    assert not [r for r in cluster.term.health.evaluate() if r.code.startswith("copyset")]
    # No chunkserver may keep a replica of a copyset that it has left.
    for number in using:
        assert cluster.held.get(number, set()) == {k for k, (_, members) in cluster.groups.items() if number in members}


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(6))
async def test_indexes_match_full_scan(seed: int) -> None:
    cluster, *_ = await scrambled(seed, 6, 10, 12)
    core = cluster.term.context
    rng = random.Random(seed)
    for turn in range(12):
        now = core.clock.monotonic()
        noticed = find_suspect_copysets(core.tables, core.monitor, now)
        replicas = {pool.id: pool.replicas for pool in core.tables.pools.values()}
        whole = [key for key, r in core.tables.copysets.items() if core.monitor.is_healthy(r, now, replicas[key[0]])]
        available = [r for r in core.tables.copysets.values() if core.monitor.is_available(r, now, allow_handover=True)]
        assert noticed | set(whole) == core.tables.copysets.keys()
        counts = cluster.term.health.count_copysets()
        assert (counts.healthy, counts.available) == (len(whole), len(available))
        for pool in convert.pools(cluster.term):
            assert pool.copysets_healthy == len([key for key in whole if key[0] == pool.id])
            assert pool == convert.pool(cluster.term, core.tables.pools[pool.id])
        for found, expected in zip(wanted(lazy(cluster)), wanted(plain(cluster)), strict=True):
            assert [str(step.copyset) + str(step) for step in found] == [
                str(step.copyset) + str(step) for step in expected
            ]
        held = {n: {k for k, r in core.tables.copysets.items() if n in r.members} for n in core.tables.chunkservers}
        assert all(core.tables.copysets_of.get(n, set()) == keys for n, keys in held.items())
        assert core.tables.wrong_replica_count == {k for k, r in core.tables.copysets.items() if len(r.members) != 3}
        cluster.term.scheduler_loop.run_once()
        for _ in range(2):
            await cluster.round()
        disturb(cluster, rng, turn)


def disturb(cluster: SimulatedCluster, rng: random.Random, turn: int) -> None:
    """Inject one fault: stop or resume a chunkserver's heartbeats, lose a replica, or drop a copyset member."""
    numbers = sorted(cluster.term.context.tables.chunkservers)
    if turn % 3 == 0:
        cluster.silent ^= {rng.choice(numbers)}
    elif turn % 3 == 1:
        number = rng.choice(numbers)
        if cluster.held.get(number):
            cluster.lose(number, rng.choice(sorted(cluster.held[number])))
    else:
        key = rng.choice(sorted(cluster.groups))
        epoch, members = cluster.groups[key]
        if len(members) == 3 and cluster.leader[key] in members:
            others = [m for m in members if m != cluster.leader[key]]
            cluster.groups[key] = (epoch + 1, tuple(sorted((cluster.leader[key], rng.choice(others)))))
            cluster.changed(key)


async def test_chunk_count_per_chunkserver_stays_correct_when_replicas_move() -> None:
    cluster = BigCluster(Size(6, 5, 6))
    await cluster.start()
    await cluster.heartbeat_round(full=True)
    core = cluster.term.context
    rng = random.Random(1)
    for index in range(20):
        pool, chosen = cluster.term.segments.choose(EntryRecord(id=99, parent=1, name="a", pool="default"))
        ids = pack_ids([copyset for _, copyset in chosen])
        segment = SegmentRecord(volume=99, index=index, pool=pool.id, first_chunk=64 * index + 64, copysets=ids)
        core.tables.put(segment)
        key = rng.choice(sorted(core.tables.copysets))
        record = core.tables.copysets[key]
        spare = rng.choice([n for n in core.tables.chunkservers if n not in record.members])
        members = tuple(sorted((spare, *record.members[1:])))
        core.tables.put(CopysetRecord(pool=key[0], id=key[1], members=members, epoch=2, established=True))
        if index % 5 == 4:
            core.tables.remove(core.tables.segments[99][rng.choice(sorted(core.tables.segments[99]))])
    for number in core.tables.chunkservers:
        chunks = sum(core.tables.chunks_in[key] for key in core.tables.copysets_of.get(number, ()))
        assert core.tables.chunks_on[number] == chunks


async def test_unchanged_heartbeat_scans_no_copysets_and_gets_empty_reply() -> None:
    cluster = BigCluster(Size(6, 5, 30))
    await cluster.start()
    for _ in range(2):
        await cluster.heartbeat_round(full=True)
    number = 7
    silent = await cluster.process_heartbeat(cluster.report(number, full=False))
    assert not silent.addresses and not silent.orders and not silent.want_full
    again = await cluster.process_heartbeat(cluster.report(number, full=True))
    assert len(again.addresses) > 10, "who may not know them is told"
    core = cluster.term.context
    key = sorted(core.tables.copysets_of[number])[0]
    record = core.tables.copysets[key]
    spare = next(n for n in core.tables.chunkservers if n not in record.members and n not in again.addresses)
    members = tuple(sorted({*record.members, spare} - {next(m for m in record.members if m != number)}))
    core.tables.put(CopysetRecord(pool=key[0], id=key[1], members=members, epoch=9, established=True))
    told = await cluster.process_heartbeat(cluster.report(number, full=False))
    assert spare in told.addresses
    assert not (await cluster.process_heartbeat(cluster.report(number, full=False))).addresses


async def test_run_in_parts_rebuilds_first_and_does_not_balance_meanwhile(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scheduler_loop, "COPYSETS_PER_PART", 5)
    cluster, lost, draining, _ = await scrambled(1, 6, 5, 12)
    tables = cluster.term.context.tables
    started = list[Step]()
    assert len(list(cluster.term.scheduler_loop.run_in_parts(started))) > 5
    damaged = {key for number in lost for key in tables.copysets_of[number]}
    assert {step.copyset for step in started[:10]} <= damaged
    moves = [step for step in started if step.kind is StepKind.CHANGE_PEER]
    assert {step.old for step in moves} <= lost | draining
    assert len({step.target for step in moves}) == len(moves), "the limit of one copy per target holds across parts"


@pytest.mark.parametrize("change", ["the chunkservers return", "the copysets are deleted"])
async def test_run_in_parts_acts_on_changes_between_its_parts(monkeypatch: pytest.MonkeyPatch, change: str) -> None:
    monkeypatch.setattr(scheduler_loop, "COPYSETS_PER_PART", 5)
    cluster, lost, *_ = await scrambled(1, 6, 5, 12)
    core = cluster.term.context
    started = list[Step]()
    parts = cluster.term.scheduler_loop.run_in_parts(started)
    while not started:
        next(parts)
    assert {step.scheduler for step in started} == {recover.NAME}
    started.clear()
    if change == "the chunkservers return":
        cluster.silent = set()
        await cluster.round()
    else:
        for key in {key for number in lost for key in core.tables.copysets_of[number]}:
            core.tables.remove(core.tables.copysets[key])
    list(parts)
    assert started and recover.NAME not in {step.scheduler for step in started}


async def test_background_run_lets_other_tasks_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scheduler_loop, "COPYSETS_PER_PART", 20)
    cluster, *_ = await scrambled(1, 6, 5, 12)
    running = asyncio.create_task(cluster.term.scheduler_loop.run())
    await asyncio.sleep(0)
    assert not running.done()
    await running
    assert cluster.term.context.operations.running


async def test_health_is_evaluated_in_parts_with_the_same_result(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, *_ = await scrambled(1, 6, 5, 12)
    at_once = cluster.term.surveyor.take_at_once()
    assert at_once.not_healthy > 10
    monkeypatch.setattr(copyset_survey, "COPYSETS_PER_PART", 5)
    with count_per_step(monkeypatch, LazyCopysetViews, "_build") as examined:
        assert await cluster.term.surveyor.take() == at_once
        assert b"curve_mds_copysets" in await MdsMetrics(lambda: cluster.term, lambda: True).render()
    assert 0 < max(examined) <= 10 < sum(examined)


async def test_new_copysets_are_not_examined_once_their_replicas_are_reported() -> None:
    cluster = SimulatedPool()
    await cluster.start(nodes(0, [100] * 3))
    assert not find_suspect_copysets(cluster.context.tables, cluster.context.monitor, cluster.clock.monotonic())
