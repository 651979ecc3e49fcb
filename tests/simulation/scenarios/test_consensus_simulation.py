"""Run simulations of Raft groups with 3 and 5 members from seeds.

A failure shows its seed; `SIM_BASE=<seed> SIM_SEEDS=1` reproduces it. CI runs 1,000 seeds of 500 events. For more, run
`make sim SEEDS=100000`. Seeds that failed in the past are listed in failed_seeds.txt.
"""

import os

import pytest

from tests.simulation.raft import cluster

BASE = int(os.environ.get("SIM_BASE", "1"))
SEEDS = int(os.environ.get("SIM_SEEDS", "1000"))
CHUNK = 20


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("first", range(BASE, BASE + SEEDS, CHUNK))
def test_random_simulation_runs_satisfy_all_invariants(first: int) -> None:
    for seed in range(first, min(first + CHUNK, BASE + SEEDS)):
        cluster.run(seed)


def test_simulation_is_deterministic_for_a_seed() -> None:
    first, second = cluster.run(42), cluster.run(42)
    assert first.time == second.time
    assert first.truth.acked == second.truth.acked
    assert first.truth.entries == second.truth.entries


@pytest.mark.slow
def test_simulation_runs_exercise_faults_and_operations() -> None:
    """Elections, acknowledged commands, reads, snapshots, segment recycling and membership changes all occur."""
    total = {"terms": 0, "acked": 0, "leases": 0, "reads": 0, "snapshots": 0, "epochs": 0, "recycled": 0, "slept": 0}
    hangs = 0
    for seed in range(2000, 2080):
        run = cluster.run(seed)
        total["terms"] += len(run.truth.leaders)
        total["acked"] += len(run.truth.acked)
        hangs += run.counts.pop("hangs", 0)
        for name, count in run.counts.items():
            total[name] += count
    assert all(count >= 20 for count in total.values()) and hangs, (total, hangs)
