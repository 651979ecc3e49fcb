"""Test that one small persistent fault does not stop I/O. `pytest -s` prints the longest write latency."""

from collections.abc import Callable

import pytest

from tests.simulation.cluster.steady_load import longest_wait
from tests.simulation.cluster.world import World
from tests.simulation.runtime.loop import Process

LONGEST = 10.0
"""The maximum write latency that the tests accept, in seconds."""
LONGEST_WITH_HUNG_DISK = 3.5
"""A leader notices its own hung disk after two election timeouts. Without that, writes resume after about 4 s."""


def cut(*pairs: tuple[str, str]) -> Callable[[World], None]:
    """Return a fault that cuts the network between these machines."""
    return lambda world: world.network.set_cut({*pairs, *((b, a) for a, b in pairs)})


def hung_disk(world: World) -> None:
    """Hang a disk without reporting an error."""
    world.chunkservers[0].process.hang(True)


def disk_error_then_a_lost_machine(world: World) -> None:
    """Fail one disk, then lose another machine. Writes continue only if the first has recovered by then."""
    world.chunkservers[0].disk.refuses = 1
    world.scheduler.later(7.0, lambda: world.kill(world.chunkservers[1].process, power=True))


def cut_from_mds(world: World) -> None:
    cut(("program", leading_mds(world).name))(world)


def leading_mds(world: World) -> Process:
    (found,) = [m.process for m in world.mds if m.daemon is not None and m.daemon._term is not None]
    return found


def off(seconds: float, name: str = "", *, restarted: bool = False) -> Callable[[World], None]:
    """Return a fault that shifts a machine's wall clock, by default the MDS leader's."""

    def fault(world: World) -> None:
        process = next((process for process in world.daemons() if process.name == name), None) or leading_mds(world)
        process.wall_offset += seconds
        if restarted:
            world.kill(process, power=False)
            world.scheduler.later(3.0, process.start)

    return fault


FAULTS = {
    "link": ("client and chunkserver do not reach each other", cut(("program", "cs2"))),
    "link to the MDS": ("client and leading MDS do not reach each other", cut_from_mds),
    "clock": ("the clock of a chunkserver is two hours ahead", off(7200, "cs1", restarted=True)),
    "clock of the MDS": ("the clock of the leading MDS is two hours behind", off(-7200)),
    "hung disk": ("the disk of a chunkserver hangs", hung_disk),
    "disk error": ("a disk refuses one write, and soon another machine is lost", disk_error_then_a_lost_machine),
}


@pytest.mark.parametrize("name", FAULTS)
def test_io_resumes_quickly_during_a_persistent_fault(name: str) -> None:
    what, fault = FAULTS[name]
    assert longest_wait(what, fault) <= (LONGEST_WITH_HUNG_DISK if fault is hung_disk else LONGEST)


@pytest.mark.slow
def test_two_clients_that_reach_different_chunkservers_both_make_progress() -> None:
    """Leadership moves to the chunkserver that both clients reach, and stays there."""
    fault = cut(("program", "cs1"), ("program1", "cs2"))
    assert longest_wait("two clients, each without another chunkserver", fault, writers=2) <= LONGEST
