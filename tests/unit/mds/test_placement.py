"""Tests for the calculations behind copyset placement, segment allocation and pool capacity."""

import random
from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from curve_storage.errors import FailedPrecondition, NoSpace
from curve_storage.mds.topology.placement import PlacementCandidate, copyset_count, generate, plan
from curve_storage.mds.view.capacity import Disk, check_provisioning, counted_disks, shares, usable_bytes
from curve_storage.mds.volumes.allocation import Room, SegmentAllocator, copyset_weights
from curve_storage.units import GiB


def candidates(*per_zone: int) -> list[PlacementCandidate]:
    return [
        PlacementCandidate(zone * 100 + n, f"z{zone}", f"s{zone}-{n // 2}")
        for zone, count in enumerate(per_zone, 1)
        for n in range(count)
    ]


@settings(deadline=None, max_examples=60)
@given(
    st.lists(st.integers(1, 6), min_size=3, max_size=7), st.integers(1, 3), st.integers(1, 80), st.integers(0, 1 << 30)
)
def test_copyset_members_are_distinct_and_in_distinct_zones(
    sizes: list[int], replicas: int, count: int, seed: int
) -> None:
    nodes = candidates(*sizes)
    zone_of = {node.id: node.zone for node in nodes}
    made = generate(nodes, replicas=replicas, zones=replicas, count=count, rng=random.Random(seed))
    assert len(made.copysets) == count
    for members in made.copysets:
        assert len(set(members)) == len({zone_of[m] for m in members}) == replicas
    for zone in set(zone_of.values()):
        loads = [load for node, load in made.load.items() if zone_of[node] == zone]
        assert max(loads) - min(loads) <= 1


@pytest.mark.parametrize("sizes", [(4, 4, 4), (3, 3, 3, 3), (2, 2, 2, 2, 2, 2), (100, 100, 100)])
def test_equal_zones_give_every_chunkserver_an_even_load(sizes: tuple[int, ...]) -> None:
    nodes = candidates(*sizes)
    count = len(nodes) * 8
    made = generate(nodes, replicas=3, zones=3, count=count, rng=random.Random(5))
    assert max(made.load.values()) - min(made.load.values()) <= 1
    assert made.min_scatter_width >= min(len(nodes) - sizes[0], 12)
    peers = {node.id: {m for each in made.copysets if node.id in each for m in each} - {node.id} for node in nodes}
    widths = {node: len(others) for node, others in peers.items()}
    assert widths == made.scatter
    assert min(widths.values()) >= 0.8 * max(widths.values())


def test_single_zone_placement_uses_distinct_servers() -> None:
    nodes = [PlacementCandidate(n, "z", f"s{n % 3}") for n in range(6)]
    made = generate(nodes, replicas=3, zones=1, count=40, rng=random.Random(1))
    assert all(len({nodes[m].server for m in members}) == 3 for members in made.copysets)


def arguments(count: int = 0, scatter: int = 0) -> dict[str, object]:
    return {
        "replicas": 3, "zones": 3, "count": count, "scatter_width": scatter, "per_chunkserver": 4, "where": "pool",
        "rng": random.Random(1),
    }  # fmt: skip


def test_placement_errors_explain_missing_zones_and_unreachable_scatter_width() -> None:
    with pytest.raises(FailedPrecondition, match=r"3 zones .* there are 2 \(z1: 2, z2: 1\)"):
        plan(candidates(2, 1), **arguments())  # type: ignore[arg-type]
    with pytest.raises(FailedPrecondition, match="there are 0"):
        plan([], **arguments())  # type: ignore[arg-type]
    with pytest.raises(FailedPrecondition, match="at most 4"):
        plan(candidates(2, 2, 2), **arguments(scatter=5))  # type: ignore[arg-type]
    with pytest.raises(FailedPrecondition, match="smaller scatter width"):
        plan(candidates(9, 9, 9), **arguments(count=9, scatter=18))  # type: ignore[arg-type]


def test_placement_reaches_requested_scatter_width() -> None:
    made = plan(candidates(9, 9, 9), **arguments(scatter=14))  # type: ignore[arg-type]
    assert made.min_scatter_width >= 14
    assert len(made.copysets) >= copyset_count(27, 3, 4, 14)


def test_allocation_is_round_robin_for_equal_weights() -> None:
    allocator = SegmentAllocator(random.Random(3))
    weights = {(1, n): 10.0 for n in range(16)}
    first = allocator.choose(weights, 64)
    assert set(Counter(first).values()) == {4}
    total = Counter(first)
    for _ in range(10):
        total.update(allocator.choose(weights, 64))
    assert max(total.values()) - min(total.values()) <= 1


def test_allocation_is_proportional_to_copyset_weights() -> None:
    allocator = SegmentAllocator(random.Random(3))
    weights = {(1, 1): 100.0, (1, 2): 300.0, (1, 3): 600.0}
    total: Counter[tuple[int, int]] = Counter()
    for _ in range(100):
        total.update(allocator.choose(weights, 64))
    assert [round(total[1, n] / 64) for n in (1, 2, 3)] == [10, 30, 60]


def test_returning_copyset_does_not_receive_all_allocations() -> None:
    allocator = SegmentAllocator(random.Random(3))
    both = {(1, 1): 1.0, (1, 2): 1.0}
    allocator.choose(both, 10)
    for _ in range(20):
        allocator.choose({(1, 1): 1.0}, 64)
    assert abs(Counter(allocator.choose(both, 64))[1, 1] - 32) <= 1


def test_copyset_that_had_no_room_is_used_again_once_it_has() -> None:
    allocator = SegmentAllocator(random.Random(3))
    allocator.choose({(1, 1): 1.0, (1, 2): 1e12}, 1)
    assert abs(Counter(allocator.choose({(1, 1): 1e12, (1, 2): 1e12}, 64))[1, 1] - 32) <= 1


def test_copyset_weight_is_set_by_fullest_member() -> None:
    roomy = Room(99, 99, 1)
    tight = Room(10, 10, 2)
    allocated = Room(0, 40, 2)
    full = Room(0, 0, 1)
    assert copyset_weights({(1, 1): [roomy, tight], (1, 2): [roomy, allocated]}, 4) == {(1, 1): 5}
    # Thin-provisioned volumes can still allocate when all space is allocated.
    assert copyset_weights({(1, 1): [roomy, full], (1, 2): [roomy, allocated]}, 4) == {(1, 1): 1, (1, 2): 20}


@pytest.mark.parametrize(
    ("zones", "replicas", "distinct", "result"),
    [
        ([100, 100, 100], 3, 3, 100),
        ([100, 100, 1000], 3, 3, 100),
        ([100, 100, 100, 100], 3, 3, 133),
        ([50, 50, 50, 1000], 3, 3, 75),
        ([100, 100], 3, 3, 0),
        ([300], 3, 1, 100),
        ([100, 200], 3, 2, 100),
        ([1000, 1000, 10], 5, 3, 10),
        ([], 3, 3, 0),
    ],
)
def test_usable_capacity_accounts_for_zones_and_replicas(
    zones: list[int], replicas: int, distinct: int, result: int
) -> None:
    disks = [Disk(f"z{zone}", "", size // 10) for zone, size in enumerate(zones) for _ in range(10)]
    assert usable_bytes(disks, replicas, distinct) == result


def test_disk_or_machine_holds_only_one_copy_even_in_a_pool_with_one_zone() -> None:
    disks = {1: Disk("z", "a", 100), 2: Disk("z", "b", 100), 3: Disk("z", "c", 100), 4: Disk("z", "d", 1000)}
    assert usable_bytes(disks.values(), 3, 1) == 150
    assert shares(disks, 3, 1) == {1: 100, 2: 100, 3: 100, 4: 150}
    disks[4] = Disk("z", "c", 100)
    assert shares(disks, 3, 1) == {1: 100, 2: 100, 3: 50, 4: 50}


@pytest.mark.parametrize("zones", [1, 3])
def test_pool_on_three_disks_keeps_its_capacity_while_one_is_offline(zones: int) -> None:
    *present, lost = (Disk(f"z{number % zones}", f"m{number}", 100) for number in range(3))
    assert usable_bytes(counted_disks(present, [lost], 3, zones), 3, zones) == 100


@settings(deadline=None, max_examples=60)
@given(st.lists(st.tuples(st.integers(0, 4), st.integers(1, 10**13)), min_size=1, max_size=12), st.integers(1, 3))
def test_shares_add_up_to_the_usable_capacity(layout: list[tuple[int, int]], zones: int) -> None:
    disks = {number: Disk(f"z{zone}", "", size) for number, (zone, size) in enumerate(layout)}
    if usable := usable_bytes(disks.values(), 3, zones):
        held = shares(disks, 3, zones)
        assert sum(held.values()) >= 3 * usable * 0.999
        assert all(0 < held[number] <= min(disk.capacity, usable + 1) for number, disk in disks.items())


def test_provisioning_is_limited_by_capacity_and_overprovisioning_ratio() -> None:
    def check(wanted: int, ratio: float = 1.0) -> None:
        check_provisioning(pool="p", capacity=10 * GiB, provisioned=8 * GiB, requested=wanted, over_provisioning=ratio)

    check(2 * GiB)
    check(7 * GiB, 1.5)
    with pytest.raises(NoSpace, match=r"cannot provision 3 GiB: pool p has .* 10 GiB.*8 GiB.*2 GiB is left"):
        check(3 * GiB)
    with pytest.raises(NoSpace, match=r"over-provisioning 1.5"):
        check(8 * GiB, 1.5)
