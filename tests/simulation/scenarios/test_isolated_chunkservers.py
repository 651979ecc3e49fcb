"""Test that a chunkserver that sends no heartbeats is replaced, even if it is otherwise active."""

import asyncio

import pytest

from curve_storage.replica_server.daemon import ReplicaDaemon
from tests.simulation.cluster.scripted import scripted


def test_crash_looping_chunkserver_is_replaced_although_it_keeps_registering(monkeypatch: pytest.MonkeyPatch) -> None:
    with scripted(4) as script:
        world = script.world
        lost = min(script.members())
        machine = script.machine(lost)
        monkeypatch.setattr(ReplicaDaemon, "replay", lambda *_: asyncio.Event().wait())
        for _ in range(5):
            world.kill(machine.process, power=False)
            machine.process.start()
            script.within(5, lambda: lost not in script.members())
        assert lost not in script.members()
        assert script.goes_on()


def test_leader_cut_off_from_the_mds_is_replaced() -> None:
    with scripted(4) as script:
        world = script.world
        leader = world.term().context.monitor.leaders[1, 1].leader
        links = {(script.machine(leader).process.name, mds.process.name) for mds in world.mds}
        world.network.set_cut(links | {(far, near) for near, far in links})
        assert script.within(40, lambda: leader not in script.members() and world.copysets().healthy)
        assert script.goes_on()
