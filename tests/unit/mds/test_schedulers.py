"""Tests that the schedulers balance simulated clusters from any state without needless moves."""

import random
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from curve_storage.mds.schedulers.copyset_balance import balance
from curve_storage.mds.schedulers.leader_balance import balance_leaders
from curve_storage.mds.schedulers.recover import find_stuck_recoveries, recover
from curve_storage.mds.schedulers.relocation import drain
from curve_storage.mds.schedulers.replica_count import adjust_replica_counts
from curve_storage.mds.topology.placement import PlacementCandidate, generate
from curve_storage.mds.view.model import ChunkServerView, ClusterView, CopysetView, Step, StepKind

Key = tuple[int, int]


class Simulated:
    """A simulated cluster in which every step completes before the next round."""

    def __init__(self, zones: list[int], per_node: int, seed: int) -> None:
        self.rng = random.Random(seed)
        nodes = [
            PlacementCandidate(number, f"z{zone}", f"s{number}")
            for number, zone in enumerate((z for z, count in enumerate(zones) for _ in range(count)), 1)
        ]
        made = generate(nodes, replicas=3, zones=3, count=len(nodes) * per_node // 3, rng=self.rng)
        self.nodes = {n.id: ChunkServerView(n.id, n.zone, n.server) for n in nodes}
        self.groups: dict[Key, CopysetView] = {
            (1, number): CopysetView((1, number), members, members[0])
            for number, members in enumerate(made.copysets, 1)
        }
        self.moves = 0

    def view(self) -> ClusterView:
        return ClusterView(dict(self.nodes), dict(self.groups), per_node=2)

    def do(self, steps: list[Step]) -> None:
        copies: dict[int, int] = {}
        for step in steps:
            group = self.groups[step.copyset]
            members = set(group.members)
            match step.kind:
                case StepKind.TRANSFER_LEADER:
                    assert step.target in members and step.target != group.leader
                    self.groups[step.copyset] = replace(group, leader=step.target)
                    continue
                case StepKind.ADD_PEER:
                    members.add(step.target)
                case StepKind.REMOVE_PEER:
                    members.remove(step.target)
                case StepKind.CHANGE_PEER:
                    members.remove(step.old)
                    assert step.target not in members
                    members.add(step.target)
            if step.kind is not StepKind.REMOVE_PEER:
                copies[step.target] = copies.get(step.target, 0) + 1
                assert self.nodes[step.target].takes_replicas
            leader = group.leader if group.leader in members else min(m for m in members if self.nodes[m].online)
            self.groups[step.copyset] = replace(group, members=tuple(sorted(members)), leader=leader)
            self.moves += 1
        assert all(count <= 2 for count in copies.values()), "more than two copies to one chunkserver at a time"

    def settle(self, *schedulers: object, limit: int = 2000) -> int:
        """Run scheduler rounds until no scheduler proposes a step."""
        for number in range(limit):
            view = self.view()
            steps = [step for scheduler in schedulers for step in scheduler(view)]  # type: ignore[operator]
            if not steps:
                return number
            self.do(steps)
        raise AssertionError(f"no end after {limit} rounds")

    def loads(self) -> dict[int, int]:
        counts = dict.fromkeys((n.id for n in self.nodes.values() if n.takes_replicas), 0)
        for group in self.groups.values():
            for member in group.members:
                if member in counts:
                    counts[member] += 1
        return counts

    def led(self) -> dict[int, int]:
        counts = dict.fromkeys((n.id for n in self.nodes.values() if n.takes_replicas), 0)
        for group in self.groups.values():
            counts[group.leader] = counts.get(group.leader, 0) + 1
        return counts

    def check_places(self) -> None:
        for group in self.groups.values():
            zones = {self.nodes[m].zone for m in group.members}
            assert len(group.members) == len(zones) == 3, f"{group.key}: {group.members} in {zones}"


def even(view: ClusterView) -> list[Step]:
    return balance(view, 0.05)


def lead(view: ClusterView) -> list[Step]:
    return balance_leaders(view, 1000)


@pytest.mark.parametrize(("zones", "per_node"), [([1, 1, 1], 30), ([2, 2, 2], 24), ([70, 70, 70], 24), ([5] * 12, 12)])
def test_new_pool_needs_no_replica_moves(zones: list[int], per_node: int) -> None:
    cluster = Simulated(zones, per_node, 1)
    assert cluster.settle(recover, adjust_replica_counts, drain, even) == 0
    before = cluster.led()
    cluster.settle(lead)
    after = cluster.led()
    assert max(after.values()) - min(after.values()) <= 1 or max(before.values()) == max(after.values())
    assert cluster.settle(lead) == 0


def test_leaders_are_balanced_from_most_skewed_start() -> None:
    cluster = Simulated([70, 70, 70], 24, 2)
    for key, group in cluster.groups.items():
        cluster.groups[key] = replace(group, leader=min(group.members))
    cluster.settle(lead)
    led = cluster.led()
    assert max(led.values()) - min(led.values()) <= 1


@settings(deadline=None, max_examples=40)
@given(st.lists(st.integers(1, 4), min_size=3, max_size=5), st.integers(3, 12), st.integers(0, 1 << 30))
def test_leader_balancing_stops_only_when_no_transfer_improves_balance(
    zones: list[int], per_node: int, seed: int
) -> None:
    cluster = Simulated(zones, per_node, seed)
    for key, group in cluster.groups.items():
        cluster.groups[key] = replace(group, leader=cluster.rng.choice(group.members))
    worst = max(cluster.led().values())
    cluster.settle(lead)
    assert max(cluster.led().values()) <= worst
    # No leadership can move to a member that leads at least two fewer copysets, so no single transfer improves the
    # balance.
    led = cluster.led()
    for group in cluster.groups.values():
        assert all(led[m] >= led[group.leader] - 1 for m in group.members)


def test_leader_transfers_are_rate_limited_and_minimal() -> None:
    cluster = Simulated([1, 1, 1], 60, 3)
    for key, group in cluster.groups.items():
        cluster.groups[key] = replace(group, leader=1)
    steps = balance_leaders(cluster.view(), 8)
    assert len(steps) == 8 and all(step.target != 1 for step in steps)
    needed = 60 - 20
    total = 0
    while steps:
        total += len(steps)
        cluster.do(steps)
        steps = balance_leaders(cluster.view(), 8)
    assert total == needed and set(cluster.led().values()) == {20}


def test_leadership_avoids_recently_restarted_and_draining_chunkservers() -> None:
    cluster = Simulated([1, 1, 1], 30, 3)
    for key, group in cluster.groups.items():
        cluster.groups[key] = replace(group, leader=1)
    cluster.nodes[2] = replace(cluster.nodes[2], warmed_up=False)
    cluster.nodes[3] = replace(cluster.nodes[3], draining=True)
    assert not lead(cluster.view())
    cluster.nodes[1] = replace(cluster.nodes[1], draining=True)
    cluster.nodes[3] = replace(cluster.nodes[3], draining=False)
    cluster.settle(lead)
    # A draining chunkserver transfers all of its leaderships.
    assert cluster.led()[3] == 30


@pytest.mark.parametrize("zones", [[4, 4, 4], [40, 40, 40], [30] * 5])
def test_recovery_copies_only_replicas_of_lost_chunkserver(zones: list[int]) -> None:
    cluster = Simulated(zones, 20, 4)
    lost = 2
    cluster.nodes[lost] = replace(cluster.nodes[lost], online=False, offline=True)
    held = sum(1 for g in cluster.groups.values() if lost in g.members)
    for key, group in cluster.groups.items():
        if group.leader == lost:
            cluster.groups[key] = replace(group, leader=next(m for m in group.members if m != lost))
    cluster.settle(recover, adjust_replica_counts)
    # Only the lost replicas were copied.
    assert cluster.moves == held
    assert not any(lost in g.members for g in cluster.groups.values())
    cluster.check_places()
    cluster.settle(even)
    loads = cluster.loads()
    if len(zones) > 3:
        assert max(loads.values()) - min(loads.values()) <= 3
    # With three zones, replicas cannot move between zones, so check the balance within each zone.
    for zone in {n.zone for n in cluster.nodes.values()}:
        mine = [loads[n.id] for n in cluster.nodes.values() if n.zone == zone and n.id in loads]
        assert max(mine) - min(mine) <= 2


def test_recovery_leaves_copysets_without_quorum_unchanged() -> None:
    cluster = Simulated([6, 6, 6], 12, 5)
    for lost in (1, 7):
        cluster.nodes[lost] = replace(cluster.nodes[lost], online=False, offline=True)
    for key, group in cluster.groups.items():
        alive = [m for m in group.members if m not in (1, 7)]
        cluster.groups[key] = replace(group, leader=alive[0] if len(alive) >= 2 else 0)
    without = {k for k, g in cluster.groups.items() if {1, 7} <= set(g.members)}
    cluster.settle(recover)
    for key, group in cluster.groups.items():
        if key in without:
            # A copyset without a quorum must not be changed.
            assert {1, 7} <= set(group.members)
        else:
            assert not {1, 7} & set(group.members)


def test_copysets_without_recovery_target_are_reported_as_stuck() -> None:
    cluster = Simulated([1, 1, 1], 6, 6)
    cluster.nodes[2] = replace(cluster.nodes[2], online=False, offline=True)
    for key, group in cluster.groups.items():
        cluster.groups[key] = replace(group, leader=1)
    assert not recover(cluster.view())
    assert len(find_stuck_recoveries(cluster.view())) == 6


def test_lost_replica_is_removed_to_free_space_on_full_disk() -> None:
    cluster = Simulated([1, 1, 1], 3, 7)
    cluster.nodes[2] = replace(cluster.nodes[2], writable=False)
    cluster.groups[1, 1] = replace(cluster.groups[1, 1], leader=1, lost=frozenset({2}))
    (step,) = recover(cluster.view())
    assert (step.kind, step.target) == (StepKind.REMOVE_PEER, 2)


def test_lost_replica_is_removed_and_added_again() -> None:
    cluster = Simulated([1, 1, 1], 3, 7)
    key = (1, 1)
    cluster.groups[key] = replace(cluster.groups[key], leader=1, lost=frozenset({2}))
    (step,) = recover(cluster.view())
    assert (step.kind, step.target) == (StepKind.REMOVE_PEER, 2)
    cluster.do([step])
    cluster.groups[key] = replace(cluster.groups[key], lost=frozenset(), stale_holders=frozenset({2}))
    # The chunkserver must delete its old replica before it can be added again.
    assert not adjust_replica_counts(cluster.view())
    cluster.groups[key] = replace(cluster.groups[key], stale_holders=frozenset())
    (step,) = adjust_replica_counts(cluster.view())
    assert (step.kind, step.target) == (StepKind.ADD_PEER, 2)
    cluster.do([step])
    cluster.check_places()


def test_interrupted_replacement_reuses_existing_learner() -> None:
    cluster = Simulated([2, 2, 2], 3, 7)
    key, group = next(iter(cluster.groups.items()))
    cluster.nodes[group.members[2]] = replace(cluster.nodes[group.members[2]], online=False, offline=True)
    here = {cluster.nodes[m].zone for m in group.members[:2]}
    learner = max(n.id for n in cluster.nodes.values() if n.zone not in here and n.online)
    cluster.groups[key] = replace(group, leader=group.members[0], learners=frozenset({learner}))
    # The learner is not removed, because recovery will promote it.
    assert not [step for step in adjust_replica_counts(cluster.view()) if step.copyset == key]
    (step,) = [step for step in recover(cluster.view()) if step.copyset == key]
    assert (step.kind, step.target, step.old) == (StepKind.CHANGE_PEER, learner, group.members[2])


def test_unneeded_learner_is_removed() -> None:
    cluster = Simulated([2, 2, 2], 3, 7)
    key, group = next(iter(cluster.groups.items()))
    learner = min(set(cluster.nodes) - set(group.members))
    cluster.groups[key] = replace(group, learners=frozenset({learner}))
    (step,) = adjust_replica_counts(cluster.view())
    assert (step.copyset, step.kind, step.target) == (key, StepKind.REMOVE_PEER, learner)


def test_drain_moves_only_replicas_of_draining_chunkserver() -> None:
    cluster = Simulated([5, 5, 5], 12, 8)
    held = cluster.loads()[3]
    cluster.nodes[3] = replace(cluster.nodes[3], draining=True)
    # A leader must transfer its leadership before it is removed from its copyset.
    for group in cluster.groups.values():
        if group.leader == 3:
            steps = [s for s in drain(cluster.view()) if s.copyset == group.key]
            assert all(s.kind is StepKind.TRANSFER_LEADER for s in steps)
    cluster.settle(recover, adjust_replica_counts, drain)
    assert not any(3 in g.members for g in cluster.groups.values())
    assert cluster.moves == held
    cluster.check_places()


def test_balancing_moves_replicas_only_to_new_chunkservers() -> None:
    cluster = Simulated([10, 10, 10], 30, 9)
    for zone, number in (("z0", 101), ("z1", 102), ("z2", 103)):
        cluster.nodes[number] = ChunkServerView(number, zone, f"s{number}")
    cluster.settle(even)
    cluster.check_places()
    loads = cluster.loads()
    average = sum(loads.values()) / len(loads)
    assert max(loads.values()) - min(loads.values()) <= max(2, 0.05 * average + 1)
    new = sum(loads[n] for n in (101, 102, 103))
    # Every move had a new chunkserver as its target.
    assert cluster.moves == new
    assert cluster.settle(even) == 0


@settings(deadline=None, max_examples=25)
@given(st.lists(st.integers(2, 5), min_size=3, max_size=5), st.integers(6, 16), st.integers(0, 1 << 30))
def test_balancing_terminates_and_respects_zones_from_any_start(zones: list[int], per_node: int, seed: int) -> None:
    cluster = Simulated(zones, per_node, seed)
    by_zone: dict[str, list[int]] = {}
    for node in cluster.nodes.values():
        by_zone.setdefault(node.zone, []).append(node.id)
    # Start from a random placement that is skewed towards a few chunkservers in each zone.
    for key in cluster.groups:
        chosen = cluster.rng.sample(sorted(by_zone), 3)
        members = tuple(sorted(min(cluster.rng.choices(by_zone[z], k=2)) for z in chosen))
        cluster.groups[key] = CopysetView(key, members, members[0])
    before = cluster.loads()
    cluster.settle(even)
    cluster.check_places()
    after = cluster.loads()
    assert max(after.values()) <= max(before.values())
    # Within a zone, no placement rule prevents an even load.
    for ids in by_zone.values():
        loads = [after[i] for i in ids]
        assert max(loads) - min(loads) <= 1 + 0.05 * sum(after.values()) / len(after)


def test_balancing_pauses_while_a_chunkserver_is_lost() -> None:
    cluster = Simulated([3, 3, 3], 12, 10)
    cluster.nodes[50] = ChunkServerView(50, "z0", "s50")
    assert even(cluster.view())
    cluster.nodes[1] = replace(cluster.nodes[1], online=False, offline=True)
    assert not even(cluster.view())


def test_surplus_replica_is_removed_from_duplicated_zone() -> None:
    cluster = Simulated([2, 2, 2], 6, 11)
    key, group = next(iter(cluster.groups.items()))
    twin = next(
        n.id
        for n in cluster.nodes.values()
        if n.zone == cluster.nodes[group.members[0]].zone and n.id not in group.members
    )
    cluster.groups[key] = replace(group, members=(*group.members, twin), leader=group.members[1])
    (step,) = adjust_replica_counts(cluster.view())
    assert step.kind is StepKind.REMOVE_PEER and cluster.nodes[step.target].zone == cluster.nodes[twin].zone
    cluster.do([step])
    cluster.check_places()


def test_leadership_is_not_transferred_to_member_that_a_client_cannot_reach() -> None:
    nodes = {number: ChunkServerView(number, f"z{number}", f"s{number}") for number in (1, 2, 3)}
    groups = {(1, n): CopysetView((1, n), (1, 2, 3), 2, unreached=frozenset({1})) for n in range(1, 7)}
    steps = balance_leaders(ClusterView(nodes, groups), limit=10)
    assert steps and {step.target for step in steps} == {3}


@pytest.mark.parametrize(("zones", "target"), [(2, 4), (3, 3)])
def test_recovery_reuses_zone_instead_of_too_small_disk_if_pool_allows(zones: int, target: int) -> None:
    nodes = [
        ChunkServerView(1, "a", per_copyset=10),
        ChunkServerView(2, "b"),
        ChunkServerView(3, "c", free=5),
        ChunkServerView(4, "a", free=100),
    ]
    group = CopysetView((1, 1), (1, 2, 9), 1, zones=zones)
    view = ClusterView({node.id: node for node in nodes}, {group.key: group}, failed_attempts={group.key: {3: 1000}})
    assert [step.target for step in recover(view)] == [target]


@pytest.mark.parametrize(("capacity", "targets"), [(20, [3]), (19, [])])
def test_recovery_uses_disk_of_same_size_as_full_members(capacity: int, targets: list[int]) -> None:
    nodes = [
        ChunkServerView(1, "a", per_copyset=10),
        ChunkServerView(2, "b", per_copyset=10),
        ChunkServerView(3, "c", free=5, capacity=capacity),
    ]
    groups = [CopysetView((1, 1), (1, 2, 3), 1), CopysetView((1, 2), (1, 2, 9), 1)]
    view = ClusterView({node.id: node for node in nodes}, {group.key: group for group in groups})
    assert [step.target for step in recover(view)] == targets


@pytest.mark.parametrize(("offline", "lost"), [(1, 2), (2, 1)])
def test_damaged_replica_is_rebuilt_in_place_when_other_member_has_no_replacement(offline: int, lost: int) -> None:
    nodes = {n: ChunkServerView(n, f"z{n}", online=n != offline, offline=n == offline) for n in range(1, 6)}
    group = CopysetView((1, 1), (1, 2, 3, 4, 5), 3, replicas=5, zones=5, lost=frozenset({lost}))
    steps = recover(ClusterView(nodes, {group.key: group}))
    assert [(step.kind, step.target) for step in steps] == [(StepKind.REMOVE_PEER, lost)]


@pytest.mark.parametrize(("chunks", "targets"), [(5, [3]), (6, [])])
def test_replica_size_is_estimated_from_its_share_of_chunks(chunks: int, targets: list[int]) -> None:
    nodes = [ChunkServerView(n, f"z{n}", free=80, capacity=100, per_copyset=10, chunks=20) for n in (1, 2)]
    nodes.append(ChunkServerView(3, "z3", free=5, capacity=5))
    group = CopysetView((1, 1), (1, 2, 9), 1, chunks=chunks)
    view = ClusterView({node.id: node for node in nodes}, {group.key: group})
    assert [step.target for step in recover(view)] == targets


def test_recovery_prefers_the_disk_that_is_emptiest_for_its_size() -> None:
    capacities = {1: 1000, 2: 1000, 3: 100, 4: 1000}
    nodes = {n: ChunkServerView(n, f"z{n}", capacity=capacity) for n, capacity in capacities.items()}
    groups = [CopysetView((1, n), (1, 2, member), 1) for n, member in enumerate((9, 3, 4, 4, 4))]
    view = ClusterView(nodes, {group.key: group for group in groups}, sizes=lambda keys: 40 * len(list(keys)))
    assert [step.target for step in recover(view)] == [4]


class Watched(dict[Key, CopysetView]):
    """Copysets that record which of them have been looked up."""

    def __init__(self, groups: dict[Key, CopysetView]) -> None:
        super().__init__(groups)
        self.examined: set[Key] = set()

    def __getitem__(self, key: Key) -> CopysetView:
        self.examined.add(key)
        return super().__getitem__(key)


def test_one_balancing_run_examines_few_copysets_of_a_large_cluster() -> None:
    cluster = Simulated([1] * 500, 24, 12)
    for number in range(1001, 1501):
        cluster.nodes[number] = ChunkServerView(number, f"z{number}", f"s{number}")
    groups = Watched(cluster.groups)
    steps = even(ClusterView(cluster.nodes, groups, suspects=()))
    assert len(steps) >= 16 and len(groups.examined) <= len(groups) // 4


def test_small_disk_that_leads_all_its_copysets_causes_no_search_for_leaders() -> None:
    cluster = Simulated([2, 2, 2], 24, 13)
    cluster.nodes[9] = ChunkServerView(9, "z9", "s9")
    cluster.groups[1, 99] = CopysetView((1, 99), (1, 3, 9), 9)
    cluster.settle(lead)
    groups = Watched(cluster.groups)
    assert not lead(ClusterView(cluster.nodes, groups)) and not groups.examined
