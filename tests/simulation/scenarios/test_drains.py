"""Test that drains complete, and that no chunkserver is retired while a copyset needs it."""

import gc
import weakref

import msgspec
import pytest

from curve_storage.client.cluster import Cluster
from curve_storage.consensus.api import Membership
from curve_storage.consensus.raft.membership import MembershipChange
from curve_storage.errors import FailedPrecondition
from curve_storage.mds.view.builder import PENDING
from curve_storage.proto import mds_pb2 as pb
from tests.simulation.cluster.scripted import Script, drain, scripted
from tests.simulation.cluster.world import StorageMachine


def added(script: Script) -> StorageMachine:
    machine = StorageMachine(script.world, 9)
    script.world.chunkservers.append(machine)
    machine.process.start()
    return machine


def miss_the_last_step(script: Script, monkeypatch: pytest.MonkeyPatch) -> None:
    """Move the only replica to the newest chunkserver, and cut its power when joint consensus ends."""
    world = script.world
    new = script.world.chunkservers[-1].process
    next_step = MembershipChange.next_step

    def fatal(change: MembershipChange) -> Membership | None:
        step = next_step(change)
        if step is not None and change.log.membership.outgoing:
            world.scheduler.later(0, lambda: world.kill(new, power=True))
        return step

    with monkeypatch.context() as patch:
        patch.setattr(MembershipChange, "next_step", fatal)
        drain(script, 1)
        assert script.within(30, lambda: not new.alive)
    script.within(10, lambda: False)


@pytest.mark.parametrize("both", [False, True])
def test_drain_of_the_only_replica_completes_when_the_target_misses_the_final_membership(
    both: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    with scripted(1, replicas=1) as script:
        world = script.world
        old = script.machine(1).process
        new = added(script).process
        miss_the_last_step(script, monkeypatch)
        if both:
            world.kill(old, power=True)
            old.start()
        new.start()
        assert script.goes_on()
        assert script.members() == {2}


def test_tables_of_a_removed_replica_are_freed_without_the_garbage_collector() -> None:
    """Test that reference counting alone frees a removed replica.

    A chunkserver excludes its replicas from garbage collection, so a reference cycle would keep them forever.
    """

    class Marker:
        pass

    with scripted(1, copysets=3, replicas=1) as script:
        added(script)
        copysets = script.machine(1).server.copysets.by_group
        markers = weakref.WeakSet[Marker]()
        for group in copysets:
            # A compiled `Copyset` cannot be referenced weakly, so watch an object that it keeps alive.
            copysets[group].payloads.marker = Marker()
            markers.add(copysets[group].payloads.marker)
        assert len(markers) > 1
        gc.freeze()
        try:
            drain(script, 1)
            assert script.within(300, lambda: not copysets)
            # The scrubber refers to the last replica that it checked.
            assert script.within(120, lambda: len(markers) <= 1)
        finally:
            gc.unfreeze()


def test_chunkserver_receiving_a_replica_is_not_retired() -> None:
    with scripted(1, replicas=1) as script:
        new = added(script)
        refused = []

        async def retire(cluster: Cluster) -> None:
            request = pb.SetChunkServerStateRequest(chunkserver_id=2, admin=pb.ADMIN_STATE_RETIRED)
            try:
                await cluster.mds.topology.SetChunkServerState(request, timeout=5)
            except FailedPrecondition as error:
                refused.append(error)

        drain(script, 1)
        assert script.within(30, lambda: new.serving and new.host.statuses())
        drain(script, 2)
        script.orders.append(retire)
        assert script.within(30, lambda: script.members() == {2})
        assert refused


def test_move_target_that_missed_the_final_membership_is_reached_at_its_new_address(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with scripted(1, replicas=1) as script:
        new = added(script)
        miss_the_last_step(script, monkeypatch)
        new._settings["listen"] = new._settings["advertise"] = f"{new.process.name}:8300"
        new.process.start()
        assert script.goes_on()


def test_the_target_of_a_move_without_a_leader_is_not_retired(monkeypatch: pytest.MonkeyPatch) -> None:
    with scripted(1, replicas=1) as script:
        new = added(script)
        miss_the_last_step(script, monkeypatch)
        term = script.world.term()
        records = term.context.tables.chunkservers
        # Change the record directly, because the script runs its orders only after a write, and writes are blocked.
        records[2] = msgspec.structs.replace(records[2], admin=PENDING)
        script.within(5, lambda: False)
        assert records[2].admin == PENDING
        new.process.start()
        assert script.goes_on()


def test_move_target_is_not_retired_when_the_mds_restarts_before_the_chunkservers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with scripted(1, replicas=1) as script:
        world = script.world
        added(script)
        miss_the_last_step(script, monkeypatch)
        term = world.term()
        leading = next(each for each in world.mds if each.daemon._term is term)
        leading.process.loop.create_task(term.admin_states.set_state(2, PENDING))
        assert script.within(5, lambda: term.context.tables.chunkservers[2].admin == PENDING)
        for process in world.daemons():
            world.kill(process, power=True)
        for mds in world.mds:
            mds.process.start()
        script.within(40, lambda: False)
        for machine in world.chunkservers:
            machine.process.start()
        assert script.goes_on()
