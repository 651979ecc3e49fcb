"""Test the timing of the MDS election with the default lease: no two leaders at once, and no needless takeover."""

import math
from collections.abc import Callable, Iterator

import pytest

from tests.simulation.cluster.world import MdsMachine, World
from tests.simulation.runtime.patches import simulated

TAKEOVER_SECONDS = 4.0
"""The lease lasts 3 seconds, and the standby then has to start its term."""
ETCD_ELECTION_SECONDS = 4.0
"""The longest round of an etcd election, with the election timeout of 2 seconds that the operator sets."""


def serving(world: World) -> list[MdsMachine]:
    """Return the instances that would answer a request as the leader."""
    running = [machine for machine in world.mds if machine.process.alive and machine.daemon is not None]
    return [machine for machine in running if machine.daemon._term and machine.daemon._election.is_leader()]


def advance(world: World, seconds: float) -> None:
    """Advance time, and fail if two instances lead after any event."""
    end = world.scheduler.time + seconds
    while world.scheduler.time < end:
        world.scheduler.step()
        assert len(serving(world)) <= 1, f"two leaders at {world.scheduler.time:.3f} s"
    assert world.violation is None


@pytest.fixture(params=[1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (2, 3, 4))])
def world(request: pytest.FixtureRequest) -> Iterator[World]:
    """Yield a cluster with a leader. The seeds stop at different points between two renewals of its lease."""
    world = World(request.param)
    with simulated(world):
        try:
            for process in world.processes():
                process.start()
            advance(world, 5 + request.param / 4)
            yield world
        finally:
            world.dispose([])


def is_killed(world: World, leader: MdsMachine) -> None:
    world.kill(leader.process, power=True)


def freezes(world: World, leader: MdsMachine) -> None:
    leader.process.paused_until = math.inf


def cannot_reach_etcd(world: World, leader: MdsMachine) -> None:
    world.network.set_cut({(leader.process.name, "etcd"), ("etcd", leader.process.name)})


@pytest.mark.parametrize("fault", [is_killed, freezes, cannot_reach_etcd])
def test_standby_takes_over_in_time_and_never_overlaps_the_former_leader(
    world: World, fault: Callable[[World, MdsMachine], None]
) -> None:
    (leader,) = serving(world)
    (standby,) = set(world.mds) - {leader}
    # A slow clock is the worst case, because the leader then overestimates its lease.
    slow_down(world, leader)
    fault(world, leader)
    advance(world, TAKEOVER_SECONDS)
    assert serving(world) == [standby]
    world.network.set_cut(set())
    leader.process.resume()
    advance(world, 10)
    assert serving(world) == [standby]


def slow_down(world: World, machine: MdsMachine) -> None:
    """Make a machine's monotonic clock lose 3% from now on."""
    process = machine.process
    now = process.monotonic()
    process.rate = 0.97
    process.offset = now - world.scheduler.time * process.rate


@pytest.mark.parametrize("is_silent", [False, True], ids=["refused", "unanswered"])
def test_leader_keeps_its_term_during_an_etcd_election(world: World, is_silent: bool) -> None:
    """Like a newly elected etcd leader, the restarted server gives every lease its full duration again."""
    term = world.term()
    assert term is not None
    if is_silent:
        world.network.set_cut({(machine.process.name, "etcd") for machine in world.mds})
    world.kill(world.etcd.process, power=False)
    # A busy MDS has a commit in flight, which must not cost it the term either.
    (leader,) = serving(world)
    commit = leader.process.loop.create_task(term.context.state.commit(term.context.tables.cluster))
    advance(world, ETCD_ELECTION_SECONDS)
    world.etcd.process.start()
    world.network.set_cut(set())
    advance(world, 10)
    assert world.term() is term
    assert commit.done() and commit.exception() is None
