"""Test how long writes stall when a machine fails or the cluster changes, with the default Raft and lease timing.

The limits are in simulated seconds. `make bench NAME=stalls` measures the same with real processes.
"""

import math
from collections.abc import Callable

import pytest

from tests.simulation.cluster.steady_load import CHUNKS, write_waits
from tests.simulation.cluster.world import StorageMachine, World
from tests.simulation.runtime.loop import Process

SECONDS = 8.0
UNNOTICED = 0.5
"""Without any fault, the simulated disks delay some writes by a few tenths of a second."""


def busiest_chunkserver(world: World) -> Process:
    """Return the process that leads the most copysets."""
    leaders = [report.leader for report in world.term().context.monitor.leaders.values()]
    return max(world.chunkservers, key=lambda machine: leaders.count(machine.host.member_id)).process


def chunkserver_is_killed(world: World) -> None:
    world.kill(busiest_chunkserver(world), power=False)


def chunkserver_freezes(world: World) -> None:
    busiest_chunkserver(world).paused_until = math.inf


def machine_loses_power(world: World) -> None:
    """Kill a chunkserver in such a way that no peer sees a closed or refused connection."""
    process = busiest_chunkserver(world)
    links = {(process.name, other) for other in ("program", *(each.name for each in world.processes()))}
    world.network.set_cut(links | {(far, near) for near, far in links})
    world.kill(process, power=True)


def disk_becomes_slow(world: World) -> None:
    busiest_chunkserver(world).slow = 10.0


def disk_is_added(world: World) -> None:
    world.chunkservers.append(StorageMachine(world, 4))
    world.chunkservers[-1].process.start()

    def check_that_replicas_have_moved() -> None:
        if not any(4 in record.members for record in world.term().context.tables.copysets.values()):
            world.fail("no replica has moved to the new disk during the load")

    world.scheduler.later(SECONDS - 1, check_that_replicas_have_moved)


def control_plane_is_killed(world: World) -> None:
    for process in (world.etcd.process, *(machine.process for machine in world.mds)):
        world.kill(process, power=False)


LIMITS = {
    chunkserver_is_killed: 2.0,
    chunkserver_freezes: 4.0,
    machine_loses_power: 4.0,
    disk_becomes_slow: 4.0,
    disk_is_added: UNNOTICED,
    control_plane_is_killed: UNNOTICED,
}


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 6))])
@pytest.mark.parametrize("fault", LIMITS, ids=lambda fault: fault.__name__)
def test_writes_to_allocated_segments_stall_only_briefly(fault: Callable[[World], None], seed: int) -> None:
    waits = write_waits(fault, seconds=SECONDS, seed=seed)[:CHUNKS]
    print(f"{fault.__name__}: the longest write took {max(waits)} s")
    assert max(waits) <= LIMITS[fault]
