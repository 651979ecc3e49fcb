"""Test that a member that sends heartbeats but persists nothing is reported and can be removed."""

import copy
from unittest import mock

import pytest

from curve_storage.replica_server.heartbeat import sender
from tests.simulation.cluster.scripted import Script, drain, scripted
from tests.simulation.cluster.world import StorageMachine


def leader_and_follower(script: Script) -> tuple[int, int]:
    leader = script.world.term().context.monitor.leaders[1, 1].leader
    return leader, min(script.members() - {leader})


def named(script: Script) -> list[str]:
    return [reason.message for reason in script.world.term().health.evaluate() if reason.code == "replica_behind"]


@pytest.mark.parametrize("fault", ["hung disk", "broken link"])
def test_copyset_is_unhealthy_until_its_stalled_member_persists_entries_again(fault: str) -> None:
    with scripted(3) as script:
        world, (leader, follower) = script.world, leader_and_follower(script)
        process = script.machine(follower).process
        if fault == "hung disk":
            process.hang(True)
        else:
            world.network.set_cut({(script.machine(leader).process.name, process.name)})
        assert script.within(20, lambda: not world.copysets().healthy)
        (message,) = named(script)
        assert message.startswith(f"chunkserver {follower} ")
        process.hang(False)
        world.network.set_cut(set())
        assert script.within(10, lambda: world.copysets().healthy) and not named(script)


def test_disk_that_keeps_hanging_is_replaced_and_its_error_clears_when_it_recovers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sender, "HUNG_WRITE_SECONDS", 20.0)
    with scripted(4) as script:
        term = script.world.term()
        _, follower = leader_and_follower(script)
        script.machine(follower).process.hang(True)
        assert not script.within(19, lambda: follower not in script.members())
        assert script.within(20, lambda: follower not in script.members())
        assert any("has not returned" in reason.message for reason in term.health.evaluate())
        script.machine(follower).process.hang(False)
        assert script.goes_on()
        assert "disk_error" not in {reason.code for reason in term.health.evaluate()}


def test_leader_can_be_drained_while_a_followers_disk_hangs() -> None:
    with scripted(4) as script:
        leader, follower = leader_and_follower(script)
        script.machine(follower).process.hang(True)
        drain(script, leader)
        assert script.within(60, lambda: leader not in script.members())
        assert script.goes_on()


def test_disk_whose_clone_ran_briefly_is_reported_and_can_be_drained() -> None:
    """The other members no longer accept it, because it lacks entries that the clone acknowledged."""
    with scripted(4) as script:
        world, (_, follower) = script.world, leader_and_follower(script)
        clone = StorageMachine(world, 9)
        clone.disk.root = copy.deepcopy(script.machine(follower).disk.root)
        world.chunkservers.append(clone)
        clone.process.start()
        assert script.goes_on(10)
        world.kill(clone.process, power=False)
        assert script.within(20, lambda: named(script))
        drain(script, follower)
        assert script.within(30, lambda: follower not in script.members())
        assert script.goes_on()


def test_member_that_lost_entries_is_not_flooded_with_later_entries() -> None:
    with scripted(3) as script:
        world, (_, follower) = script.world, leader_and_follower(script)
        machine = script.machine(follower)
        world.kill(machine.process, power=True)
        older = copy.deepcopy(machine.disk.root)
        machine.process.start()
        assert script.goes_on(4)
        world.kill(machine.process, power=True)
        machine.disk.root = older
        machine.process.start()
        with mock.patch.object(world.network, "delay", wraps=world.network.delay) as packets:
            assert script.goes_on(4)
        assert packets.call_count < 600
        assert script.goes_on()
