"""Tests that pools get copysets as disks are added, are balanced by bytes, and can be filled to their capacity."""

import asyncio
import random
from dataclasses import replace

import msgspec
import pytest

from curve_storage.errors import NotLeader, Unavailable
from curve_storage.mds.api import convert
from curve_storage.mds.state.records import META
from curve_storage.mds.view.builder import PENDING, build_view
from curve_storage.mds.view.reports import DiskState, ReplicaReport
from curve_storage.units import GiB
from testkit.mds.simulated_disks import Layout, SimulatedPool, nodes
from tests.unit.mds.conftest import MiniCluster

THREE = nodes(0, [100] * 3)


async def grown(first: Layout, later: Layout, full: float, zones: int = 3, seed: int = 1) -> SimulatedPool:
    cluster = SimulatedPool(seed)
    await cluster.start(first, zones=zones)
    await cluster.fill(full)
    await cluster.add(later)
    await cluster.settle()
    return cluster


async def check_fills(cluster: SimulatedPool) -> None:
    assert all(disk.replicas for disk in cluster.disks.values())
    assert await cluster.fill() >= 0.95
    assert not cluster.context.tables.zone_violations
    await cluster.settle()


@pytest.mark.medium
@pytest.mark.parametrize(
    ("first", "later", "zones"),
    [
        pytest.param(THREE, nodes(3, [100] * 7), 3, id="more nodes"),
        pytest.param(THREE, nodes(0, [400] * 3), 3, id="larger disks in the same nodes"),
        pytest.param(nodes(0, [25] * 3), nodes(0, [500] * 3), 3, id="much larger disks in the same nodes"),
        pytest.param(THREE, nodes(3, [400] * 3), 3, id="larger nodes"),
        pytest.param(THREE, nodes(3, [1000]), 3, id="one node that is too large to be filled"),
        pytest.param(THREE, nodes(0, [100]) * 6, 3, id="one zone that is too large to be filled"),
        pytest.param(nodes(0, [100, 100, 200, 200, 400]), [], 3, id="mixed sizes from the start"),
        pytest.param([("a", 100)] * 3, [("a", 1000)], 1, id="one zone with a disk that is too large to be filled"),
    ],
)
async def test_reported_capacity_can_be_filled(first: Layout, later: Layout, zones: int) -> None:
    await check_fills(await grown(first, later, 0.75, zones))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
async def test_random_layouts_come_to_rest_and_can_be_filled(seed: int) -> None:
    rng = random.Random(seed)
    zones = rng.choice((3, 3, 4, 5, 20))

    def size() -> int:
        return rng.choice((50, 100, 100, 200, 400))

    first = [(f"zone-{number}", size()) for number in range(3)]
    later = [(f"zone-{rng.randrange(zones)}", size()) for _ in range(rng.randint(1, 12))]
    await check_fills(await grown(first, later, rng.choice((0, 0.3, 0.75, 1)), rng.choice((3, 3, 3, 2)), seed))


@pytest.mark.parametrize("full", [0.75, 1.0])
async def test_data_of_a_full_pool_is_spread_over_new_disks_and_moved_only_once(full: float) -> None:
    cluster = await grown(THREE, nodes(3, [100, 100, 200, 200]), full)
    fills = [disk.used / disk.capacity for disk in cluster.disks.values()]
    assert max(fills) - min(fills) <= 0.15
    assert cluster.moved <= 1.1 * sum(disk.used for disk in list(cluster.disks.values())[3:])


async def test_single_new_disk_receives_data_although_no_disk_is_much_fuller_than_the_average() -> None:
    cluster = await grown(nodes(0, [50] * 16), nodes(16, [50]), 0.6)
    assert cluster.disks[17].used >= 0.5 * 50 * GiB


async def test_replicas_of_a_grown_pool_stay_small() -> None:
    cluster = await grown(THREE, nodes(3, [100] * 12), 0.25)
    await cluster.fill(0.75)
    assert max(group.size for group in cluster.groups.values()) <= 8 * GiB
    assert min(len(disk.replicas) for disk in cluster.disks.values()) >= 18
    assert min(map(cluster.term.context.tables.scatter_width, cluster.disks)) >= 10


async def test_allocated_but_unwritten_space_does_not_move_replicas() -> None:
    cluster = await grown(nodes(0, [100] * 5), [], 0.2)
    moved = cluster.moved
    tables = cluster.context.tables
    segment = tables.segments[99][0]
    # The segments of clones are in the copysets of their source.
    for clone in range(100, 140):
        tables.put(msgspec.structs.replace(segment, volume=clone))
    await cluster.settle()
    assert cluster.moved == moved


# ---- Adding copysets


async def outgrown(cluster: MiniCluster, added: int = 3, kind: int = 0, copysets: int = 0) -> None:
    await cluster.add_disks(3, kind=kind, pool="default")
    await cluster.term.pool_creation.create_pool("default", kind=kind, copysets=copysets)
    await cluster.beats(2)
    await cluster.add_disks(added, kind=kind, pool="default")
    await cluster.beats(11)


@pytest.mark.parametrize(("kind", "copysets", "result"), [(0, 0, 48), (META, 0, 12), (0, 5, 5)])
async def test_pool_grows_unless_its_size_is_fixed(cluster: MiniCluster, kind: int, copysets: int, result: int) -> None:
    await outgrown(cluster, kind=kind, copysets=copysets)
    await cluster.drive()
    (pool,) = convert.pools(cluster.term)
    assert pool.copysets == pool.copysets_healthy == result
    assert await cluster.term.pool_growth.grow_pools() == 0
    assert (await cluster.term.pool_creation.create_pool("default", kind=kind, copysets=copysets)).copysets == result


@pytest.mark.parametrize("applied", [False, True])
async def test_next_mds_completes_an_interrupted_growth(cluster: MiniCluster, applied: bool) -> None:
    await outgrown(cluster, added=27)
    commit = cluster.store.commit
    calls = []

    async def second_fails(puts: dict[str, bytes], deletes: list[str]) -> None:
        calls.append(puts)
        if len(calls) == 1 or applied:
            await commit(puts, deletes)
        if len(calls) == 2:
            raise Unavailable("etcd does not respond")

    cluster.store.commit = second_fails
    with pytest.raises((Unavailable, NotLeader)):
        await cluster.term.pool_growth.grow_pools()
    tables = (await cluster.lead()).context.tables
    before = dict(tables.copysets)
    assert tables.pools[1].complete and 24 < tables.pools[1].copysets == len(before) < 240
    cluster.clock.advance(1)
    for _ in range(4):
        cluster.clock.advance(3)
        for disk in cluster.disks:
            await disk.beat(obey=False)
    cluster.clock.advance(1)
    await cluster.term.pool_growth.grow_pools()
    assert tables.pools[1].copysets == len(tables.copysets) == 240
    assert all(set(tables.copysets[key].members) == set(record.members) for key, record in before.items())


async def test_new_copysets_get_no_segments_and_cause_no_outage_until_they_have_a_leader(cluster: MiniCluster) -> None:
    await outgrown(cluster)
    volume = await cluster.term.namespace.create_volume("/a", GiB)
    old = set(cluster.term.context.tables.copysets)
    assert await cluster.term.pool_growth.grow_pools() == 24
    for key, record in cluster.term.context.tables.copysets.items():
        for member in record.members if key not in old else ():
            cluster.disks[member - 1].replicas[key] = ReplicaReport(False, 0, 1, record.members)
    for disk in cluster.disks:
        await disk.beat(obey=False)
    assert set(cluster.term.segments.choose(volume)[1]) <= old
    assert cluster.words() == ("degraded", ["copyset_creating"])
    await cluster.beats(11)
    assert cluster.words() == ("unavailable", ["copyset_unavailable"])


@pytest.mark.parametrize("change", ["delete", "drain"])
async def test_growth_is_dropped_if_the_topology_changes_during_its_planning(cluster: MiniCluster, change: str) -> None:
    await outgrown(cluster)
    context = cluster.term.context
    growth = asyncio.create_task(cluster.term.pool_growth.grow_pools())
    await asyncio.sleep(0)
    await (
        cluster.term.pool_deletion.delete_pool("default")
        if change == "delete"
        else cluster.term.admin_states.set_state(4, PENDING)
    )
    assert await growth == 0
    assert len(context.tables.copysets) == (0 if change == "delete" else 24)


async def test_new_copysets_avoid_full_and_silent_disks(cluster: MiniCluster) -> None:
    await outgrown(cluster)
    cluster.disks[0].state = replace(cluster.disks[0].state, disk=DiskState.FULL)
    cluster.disks[4].up = False
    await cluster.beats(6)
    assert await cluster.term.pool_growth.grow_pools() == 16
    held = cluster.term.context.tables.copysets_of
    assert len(held[1]) == 24 and 5 not in held


async def test_growth_waits_for_a_machine_without_which_replicas_would_share_one(cluster: MiniCluster) -> None:
    await cluster.add_disks(3, zones=1)
    await cluster.term.pool_creation.create_pool("default", zones=1)
    await cluster.add_disks(3, zones=1)
    context = cluster.term.context
    for record in list(context.tables.chunkservers.values()):
        await context.state.commit(msgspec.structs.replace(record, server=f"machine-{record.id % 3}"))
    cluster.disks[0].up = cluster.disks[3].up = False
    await cluster.beats(11)
    assert await cluster.term.pool_growth.grow_pools() == 0
    cluster.disks[0].up = cluster.disks[3].up = True
    await cluster.beats(11)
    assert await cluster.term.pool_growth.grow_pools() == 24
    assert all(len({member % 3 for member in each.members}) == 3 for each in context.tables.copysets.values())


async def test_restored_metadata_does_not_reuse_the_ids_of_copysets_that_it_may_lack(cluster: MiniCluster) -> None:
    await outgrown(cluster)
    context = cluster.term.context
    await context.state.commit(msgspec.structs.replace(context.tables.cluster, restored_ms=1))
    assert await cluster.term.pool_growth.grow_pools() == 24
    assert not any(24 < number <= 100_000 for _, number in context.tables.copysets)


async def test_scatter_width_follows_the_copysets(cluster: MiniCluster) -> None:
    cluster.clock.ahead = 2e9
    await outgrown(cluster)
    context = cluster.term.context

    def widths() -> list[int]:
        return [convert.chunkserver(context, each).scatter_width for each in context.tables.disks()]

    assert widths() == [2, 2, 2, 0, 0, 0]
    await cluster.drive()
    assert widths() == [4] * 6 and convert.pools(cluster.term)[0].scatter_width == 4


async def test_only_writable_disk_of_a_zone_does_not_get_too_many_copysets(cluster: MiniCluster) -> None:
    await cluster.add_disks(3)
    await cluster.term.pool_creation.create_pool("default")
    await cluster.add_disks(42)
    for disk in cluster.disks[3::3]:
        disk.state = replace(disk.state, disk=DiskState.FULL)
    await cluster.beats(11)
    context = cluster.term.context
    assert await cluster.term.pool_growth.grow_pools() and not await cluster.term.pool_growth.grow_pools()
    assert len(context.tables.copysets_of[1]) <= 8 * 24
    for disk in cluster.disks:
        disk.state = replace(disk.state, disk=DiskState.NORMAL)
    await cluster.beats()
    await cluster.term.pool_growth.grow_pools()
    assert len(context.tables.copysets_of[1]) <= 8 * 24
    assert len(context.tables.copysets) == 45 * 8


async def test_disk_that_is_down_during_a_failover_keeps_its_share(cluster: MiniCluster) -> None:
    await cluster.with_pool(disks=8)

    def shares() -> dict[int, float]:
        context = cluster.term.context
        view = build_view(context.tables, context.monitor, {}, now=cluster.clock.monotonic(), per_node=1)
        return view.shares(context.tables.pools[1].place)

    before = shares()
    cluster.lose(cluster.disks[0])
    await cluster.lead()
    await cluster.beats(11)
    assert shares() == before
