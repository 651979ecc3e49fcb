"""Test Raft leadership under steady load when the leader's disk hangs or all disks are slow."""

from curve_storage.errors import NotLeader
from tests.simulation.raft.cluster import Simulation

HANG = 30.0


def steady(run: Simulation, seconds: float) -> tuple[list[int], float]:
    """Propose a command every 100 ms. Return the successive leaders and the longest gap between acknowledgements."""
    leaders: list[int] = []
    longest = 0.0
    acknowledged = 0
    last = run.time
    due = run.time
    until = run.time + seconds
    while run.time < until:
        run._step()
        leader = run.leader()
        if leader is not None and (not leaders or leaders[-1] != leader.number):
            leaders.append(leader.number)
        if leader is not None and run.time >= due:
            due = run.time + 0.1
            try:
                run.propose(leader)
            except NotLeader:
                continue
            leader.flush()
        if len(run.truth.acked) > acknowledged:
            acknowledged = len(run.truth.acked)
            last = run.time
        longest = max(longest, run.time - last)
    return leaders, longest


def calm(seed: int, members: int) -> Simulation:
    """Create a fault-free simulation with a leader and fast disks."""
    run = Simulation(seed, members, 0)
    run.calm = True
    run.slow_disk = 0.0
    steady(run, 3.0)
    return run


def test_another_member_takes_over_from_a_leader_whose_disk_hangs() -> None:
    for seed in range(1, 7):
        run = calm(seed, 3 if seed % 2 else 5)
        old = run.leader()
        assert old is not None
        old.hangs_until = run.time + HANG
        leaders, longest = steady(run, HANG + 15.0)
        assert len(leaders) == 2, f"seed {seed}: from {old.number} to {leaders}"
        assert longest < 4.0, f"seed {seed}: no command was acknowledged for {longest:.1f} s"


def test_leadership_does_not_move_when_all_disks_are_slow() -> None:
    for seed in range(1, 5):
        run = calm(seed, 3 if seed % 2 else 5)
        run.disk_delay = lambda rng=run.rng: rng.uniform(2.4, 3.6)  # type: ignore[method-assign, misc]
        leaders, _ = steady(run, 90.0)
        assert len(leaders) == 1, f"seed {seed}: {leaders}"
        assert run.truth.acked


def test_election_completes_when_all_disks_are_slow() -> None:
    for seed in (1, 3, 5):
        run = calm(seed, 3)
        old = run.leader()
        assert old is not None
        run.disk_delay = lambda rng=run.rng: rng.uniform(2.4, 3.6)  # type: ignore[method-assign, misc]
        old.crash()
        leaders, _ = steady(run, 60.0)
        assert len(leaders) == 1, f"seed {seed}: {leaders}"
        assert len(run.truth.leaders) == 2, f"seed {seed}: {run.truth.leaders}"
