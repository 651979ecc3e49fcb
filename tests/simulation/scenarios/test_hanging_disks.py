"""Test Raft leadership under steady load when the leader's disk hangs or all disks are slow."""

from __future__ import annotations

from curve_storage.errors import NotLeader
from tests.simulation.raft.cluster import Simulation

HANG = 30.0


def steady(life: Simulation, seconds: float) -> tuple[list[int], float]:
    """Propose a command every 100 ms. Return the successive leaders and the longest gap between acknowledgements."""
    leaders: list[int] = []
    longest, acknowledged, last, due = 0.0, 0, life.time, life.time
    until = life.time + seconds
    while life.time < until:
        life._step()
        leader = life.leader()
        if leader is not None and (not leaders or leaders[-1] != leader.number):
            leaders.append(leader.number)
        if leader is not None and life.time >= due:
            due = life.time + 0.1
            try:
                life.propose(leader)
            except NotLeader:
                continue
            leader.flush()
        if len(life.truth.acked) > acknowledged:
            acknowledged, last = len(life.truth.acked), life.time
        longest = max(longest, life.time - last)
    return leaders, longest


def calm(seed: int, members: int) -> Simulation:
    """Create a fault-free simulation with a leader and fast disks."""
    life = Simulation(seed, members, 0)
    life.calm = True
    life.slow_disk = 0.0
    steady(life, 3.0)
    return life


def test_another_member_takes_over_from_a_leader_whose_disk_hangs() -> None:
    for seed in range(1, 7):
        life = calm(seed, 3 if seed % 2 else 5)
        old = life.leader()
        assert old is not None
        old.hangs_until = life.time + HANG
        leaders, longest = steady(life, HANG + 15.0)
        assert len(leaders) == 2, f"seed {seed}: from {old.number} to {leaders}"
        assert longest < 4.0, f"seed {seed}: no command was acknowledged for {longest:.1f} s"


def test_leadership_does_not_move_when_all_disks_are_slow() -> None:
    for seed in range(1, 5):
        life = calm(seed, 3 if seed % 2 else 5)
        life.disk_delay = lambda rng=life.rng: rng.uniform(2.4, 3.6)  # type: ignore[method-assign, misc]
        leaders, _ = steady(life, 90.0)
        assert len(leaders) == 1, f"seed {seed}: {leaders}"
        assert life.truth.acked


def test_election_completes_when_all_disks_are_slow() -> None:
    for seed in (1, 3, 5):
        life = calm(seed, 3)
        old = life.leader()
        assert old is not None
        life.disk_delay = lambda rng=life.rng: rng.uniform(2.4, 3.6)  # type: ignore[method-assign, misc]
        old.crash()
        leaders, _ = steady(life, 60.0)
        assert len(leaders) == 1, f"seed {seed}: {leaders}"
        assert len(life.truth.leaders) == 2, f"seed {seed}: {life.truth.leaders}"
