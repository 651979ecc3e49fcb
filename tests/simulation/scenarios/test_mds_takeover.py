"""Test the takeover by a standby MDS, and the readiness of one that could not load the metadata."""

import pytest

from curve_storage.coordination.etcd import EtcdClient
from curve_storage.errors import Aborted, Corruption, CurveError, Unavailable
from curve_storage.mds.leader_term import LeaderTerm
from tests.simulation.cluster.world import World
from tests.simulation.runtime.patches import simulated


@pytest.mark.parametrize(("error", "ready"), [(Unavailable, 2), (Aborted, 2), (Corruption, 1)])
def test_only_a_lasting_error_keeps_a_standby_unready(
    monkeypatch: pytest.MonkeyPatch, error: type[CurveError], ready: int
) -> None:
    start = LeaderTerm.start
    failures = [error("injected")]

    async def fail_once(term: LeaderTerm, *, is_rolled_back: bool) -> int:
        if failures:
            raise failures.pop()
        return await start(term, is_rolled_back=is_rolled_back)

    monkeypatch.setattr(LeaderTerm, "start", fail_once)
    world = World(5)
    with simulated(world):
        try:
            for process in world.processes():
                process.start()
            while world.scheduler.time < 10:
                world.step()
            assert not failures
            assert [machine.daemon.ready() for machine in world.mds].count(None) == ready
        finally:
            world.dispose([])


def test_standby_takes_over_without_reading_the_records(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(5)
    with simulated(world):
        try:
            for process in world.processes():
                process.start()
            while world.scheduler.time < 15:
                world.step()
            former = world.term()
            (leader,) = [machine for machine in world.mds if machine.daemon._term is former]
            monkeypatch.delattr(EtcdClient, "scan")
            leader.process.kill()
            while world.scheduler.time < 20:
                world.step()
            term = world.term()
            assert term is not None and term is not former
            assert term.context.tables.cluster.terms[:-1] == former.context.tables.cluster.terms != ()
        finally:
            world.dispose([])
