"""Faults that last longer than the limit for a hung loop make no daemon fail its liveness probe, but a hang does."""

import asyncio
from typing import Any

import pytest

from curve_storage.aio.repeat import HANG_AFTER_SECONDS, LoopReport, loop_reports
from curve_storage.mds.volumes.sessions import Sessions
from curve_storage.replica_server.heartbeat.sender import HeartbeatSender
from tests.simulation.cluster.scripted import Script, scripted
from tests.simulation.cluster.world import Violation
from tests.simulation.runtime.loop import Process


def hung_loops(process: Process) -> list[LoopReport]:
    event_loop: Any = process.loop
    return [report for report in loop_reports(event_loop) if report.is_hung] if process.alive else []


def fatal_hangs(script: Script) -> set[str]:
    """Return the names of the loops for which Kubernetes would now restart a daemon."""
    return {report.name for process in script.world.daemons() for report in hung_loops(process) if report.restart_helps}


async def hang(*_: object, **__: object) -> None:
    await asyncio.Event().wait()


def test_long_outage_of_etcd_and_a_hanging_disk_restart_no_daemon() -> None:
    with scripted(3) as script:
        world = script.world
        world.kill(script.process, power=False)
        world.kill(world.etcd.process, power=False, silent=10 * HANG_AFTER_SECONDS)
        world.chunkservers[0].process.hang(True)
        for _ in range(22):
            script.within(HANG_AFTER_SECONDS / 20, lambda: False)
            assert not fatal_hangs(script)
        assert "scrub" in {report.name for report in hung_loops(world.chunkservers[0].process)}
        assert not hung_loops(world.chunkservers[1].process)


def test_hung_heartbeat_and_hung_loop_of_the_leader_restart_their_daemons(monkeypatch: pytest.MonkeyPatch) -> None:
    is_broken = False
    expire = Sessions.expire
    monkeypatch.setattr(Sessions, "expire", lambda self: hang() if is_broken else expire(self))
    with scripted(3) as script:
        script.world.kill(script.process, power=False)
        is_broken = True
        monkeypatch.setattr(HeartbeatSender, "beat", hang)
        script.within(1.1 * HANG_AFTER_SECONDS, lambda: False)
        assert fatal_hangs(script) == {"heartbeat", "sessions"}


def test_bug_in_a_loop_fails_the_simulation_although_the_daemon_survives(monkeypatch: pytest.MonkeyPatch) -> None:
    with scripted(3) as script:
        monkeypatch.setattr(HeartbeatSender, "beat", None)
        with pytest.raises(Violation, match="failed unexpectedly"):
            script.within(10, lambda: False)
        assert all(process.alive for process in script.world.daemons())
