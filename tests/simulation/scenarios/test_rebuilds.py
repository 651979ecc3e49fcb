"""Test that rebuilds complete under steady writes, despite unresponsive or full chunkservers."""

import asyncio

import pytest
from msgspec.structs import replace

from curve_storage.aio.backoff import Backoff
from curve_storage.block.chunkserver.copyset import change_index
from curve_storage.consensus.multiraft.group import Group
from curve_storage.errors import Aborted
from curve_storage.mds.schedulers import target_choice
from curve_storage.units import CHUNK_SIZE, KiB, MiB
from tests.simulation.cluster.scripted import Script, drain, scripted
from tests.simulation.cluster.world import StorageMachine


def impatient(script: Script) -> None:
    """Give new members 2 seconds to reply and 20 seconds to persist something."""
    for each in script.world.chunkservers:
        object.__setattr__(each.host.config.raft, "change_timeout", 2.0)


def lose_a_follower(script: Script) -> tuple[StorageMachine, int]:
    """Kill a follower, and return the leader and that follower."""
    leader = script.world.term().context.monitor.leaders[1, 1].leader
    lost = min(script.members() - {leader})
    script.world.kill(script.machine(lost).process, power=True)
    return script.machine(leader), lost


def test_rebuild_picks_another_target_when_its_target_dies() -> None:
    with scripted(5) as script:
        world = script.world
        lost = min(script.members())
        world.kill(script.machine(lost).process, power=True)

        def learners() -> list[int]:
            statuses = [status for each in world.chunkservers if each.serving for status in each.host.statuses()]
            return [node for status in statuses for node in status.membership.learners]

        assert script.within(30, learners)
        world.kill(script.machine(learners()[0]).process, power=True)
        assert script.within(120, lambda: lost not in script.members())
        assert script.goes_on()


def test_snapshot_transfers_to_a_dead_member_do_not_delay_its_replacement() -> None:
    with scripted(3, copysets=16) as script:
        world = script.world
        lost = min(script.members())
        world.kill(script.machine(lost).process, power=True)
        assert script.goes_on(60), "until the log lacks what it needs"
        world.chunkservers.append(StorageMachine(world, 4))
        world.chunkservers[-1].process.start()
        assert script.within(80, lambda: lost not in script.members())
        assert script.goes_on()


@pytest.mark.slow
def test_learner_is_not_dropped_while_its_next_snapshot_waits_for_a_transfer_slot(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(change_index, "_RETAIN_CHECKPOINTS", 1)
    with scripted(4) as script:
        impatient(script)
        leader, lost = lose_a_follower(script)
        host = leader.host
        slots = host._sender._slots = asyncio.Semaphore(1)
        object.__setattr__(host.config, "snapshot_bytes_per_second", 32 * KiB)
        assert script.within(30, slots.locked)
        (new,) = host.statuses()[0].membership.learners

        async def another_copy() -> None:
            async with slots:
                object.__setattr__(host.config, "snapshot_bytes_per_second", 200 * MiB)
                await asyncio.sleep(30)

        leader.server.daemon.start(another_copy())
        assert script.within(60, lambda: host.statuses()[0].match[new])
        assert not script.within(25, lambda: new not in host.statuses()[0].membership.learners)
        (copyset,) = leader.server.copysets.by_group.values()
        assert copyset.changes.recent is not None, "or every chunk that was written to is sent whole again"
        assert script.within(15, lambda: lost not in script.members())


@pytest.mark.slow
def test_rebuild_does_not_keep_choosing_a_target_that_the_leader_cannot_reach() -> None:
    with scripted(5) as script:
        impatient(script)
        first = script.machine(min({1, 2, 3, 4, 5} - script.members()))
        leader, lost = lose_a_follower(script)
        script.world.network.set_cut({(leader.process.name, first.process.name)})
        assert script.within(90, lambda: lost not in script.members())


def add_disk(script: Script, files: int) -> StorageMachine:
    world = script.world
    world.pool_files = files
    world.spare_files = (0,)
    machine = StorageMachine(world, len(world.chunkservers) + 1)
    world.chunkservers.append(machine)
    machine.process.start()
    assert script.goes_on(4)
    return machine


def test_rebuild_chooses_a_target_with_enough_space() -> None:
    with scripted(3) as script:
        add_disk(script, 8)
        add_disk(script, 40)
        _, lost = lose_a_follower(script)
        assert script.within(20, lambda: lost not in script.members())


def test_copyset_balancing_does_not_fill_a_small_disk() -> None:
    with scripted(3, copysets=2) as script:
        small = add_disk(script, 6)
        assert not script.within(15, lambda: small.server.copysets.by_group)
        large = add_disk(script, 40)
        assert script.within(15, lambda: large.host.member_id in script.members())


@pytest.mark.parametrize(("drained", "reason"), [(False, "recovery_stuck"), (True, "drain_stuck")])
def test_writes_continue_when_the_only_spare_disk_is_too_small(drained: bool, reason: str) -> None:
    with scripted(3) as script:
        core = script.world.term().context
        add_disk(script, 8)
        if drained:
            drain(script, min(script.members() - {core.monitor.leaders[1, 1].leader}))
        else:
            lose_a_follower(script)
        assert script.goes_on(60)
        assert reason in {each.code for each in script.world.term().health.evaluate()}
        large = add_disk(script, 40)
        assert script.within(20, lambda: large.host.member_id in script.members())


@pytest.mark.parametrize("lost", [False, True])
def test_larger_than_average_copyset_does_not_fill_a_small_disk(lost: bool) -> None:
    with scripted(3) as script:
        # The pool grows by five copysets, which stay empty.
        context = script.world.term().context
        object.__setattr__(context.config, "copysets_per_chunkserver", 6)
        context.tables.put(replace(context.tables.pools[1], grows=True))
        assert script.within(60, lambda: len(context.tables.copysets) == 6)
        context.tables.put(replace(context.tables.pools[1], grows=False))
        assert script.goes_on(8)
        if lost:
            lose_a_follower(script)
        add_disk(script, 8)
        assert script.goes_on(60)


def test_a_rebuild_that_does_not_fit_on_its_target_goes_to_another_one(monkeypatch: pytest.MonkeyPatch) -> None:
    # Replica sizes are only estimates, so the MDS can choose a disk that turns out to be too small.
    monkeypatch.setattr(target_choice._TargetSearch, "_is_too_small", lambda *_: False)
    with scripted(3) as script:
        world = script.world
        small = add_disk(script, 8)
        impatient(script)
        world.term().context.operations.change_timeout = 1800.0
        leader, lost = lose_a_follower(script)
        object.__setattr__(leader.host.config, "snapshot_timeout", 3.0)
        assert script.within(20, lambda: small.server.copysets.by_group)
        add_disk(script, 40)
        assert script.within(90, lambda: lost not in script.members())
        assert script.goes_on()


def test_lost_member_without_a_rebuild_target_does_not_block_other_rebuilds() -> None:
    with scripted(5, replicas=5) as script:
        first, second, *_ = script.world.term().context.tables.copysets[1, 1].members
        gone = script.machine(first)
        replaced = script.machine(second)
        for machine in (gone, replaced):
            script.world.kill(machine.process, power=True)
        assert script.goes_on(), "until both count as lost"
        replaced.format()
        replaced.process.start()
        assert script.within(40, lambda: second not in script.members())


def test_drain_without_a_target_does_not_block_other_drains() -> None:
    with scripted(3) as script:
        new = StorageMachine(script.world, 4)
        new._settings["zone"] = script.machine(2)._settings["zone"]
        script.world.chunkservers.append(new)
        new.process.start()
        drain(script, 1)
        drain(script, 2)
        assert script.within(40, lambda: 2 not in script.members())


def test_rebuild_waits_for_a_busy_disk_that_has_enough_space() -> None:
    with scripted(3, copysets=2) as script:
        script.world.term().scheduler_loop.enabled = lambda name: name == "recover"
        small = add_disk(script, 4)
        add_disk(script, 40)
        _, lost = lose_a_follower(script)
        assert script.within(30, lambda: lost not in script.members())
        assert not small.server.copysets.by_group


def test_snapshot_transfers_still_back_off_after_hours_of_failures(monkeypatch: pytest.MonkeyPatch) -> None:
    with scripted(4) as script:
        leader, _ = lose_a_follower(script)
        sender = leader.host._sender
        attempts = []

        async def failing(group: Group, node: int) -> int:
            backoff = sender._backoffs[group.id, node] = Backoff(0.2, 5.0)
            backoff.attempts = 2000
            attempts.append(node)
            raise Aborted("it does not fit")

        monkeypatch.setattr(sender, "_transfer", failing)
        assert script.within(30, lambda: attempts)
        assert not script.within(2, lambda: len(attempts) > 1)


def test_rebuild_completes_when_writes_exceed_the_snapshot_rate_limit() -> None:
    with scripted(4) as script:
        script.world.term().context.operations.change_timeout = 1800.0
        for each in script.world.chunkservers:
            object.__setattr__(each.host.config, "snapshot_bytes_per_second", 32 * KiB)
        _, lost = lose_a_follower(script)
        assert script.within(150, lambda: lost not in script.members())
        assert script.goes_on()


def test_rebuild_that_takes_longer_than_the_timeout_is_not_abandoned() -> None:
    with scripted(4) as script:
        operations = script.world.term().context.operations
        operations.change_timeout = 12.0
        for each in script.world.chunkservers:
            object.__setattr__(each.host.config, "snapshot_bytes_per_second", 32 * KiB)
        _, lost = lose_a_follower(script)
        assert script.within(30, lambda: operations.running)
        (operation,) = operations.running.values()
        assert not script.within(20, lambda: operations.running.get((1, 1)) is not operation)
        assert script.within(150, lambda: lost not in script.members())


def test_leader_reports_the_size_of_its_copyset() -> None:
    with scripted(3) as script:
        sizes = script.world.term().context.monitor.sizes
        (copyset,) = script.machine(1).server.copysets.by_group.values()
        assert script.within(10, lambda: sizes[1, 1] == len(copyset.chunks) * CHUNK_SIZE > 0)


def test_repeatedly_failing_rebuilds_do_not_starve_other_rebuilds() -> None:
    with scripted(3, copysets=8) as script:
        world = script.world
        core = script.world.term().context
        impatient(script)
        core.operations.change_timeout = 1800.0
        leader, lost = lose_a_follower(script)
        assert script.goes_on()
        world.network.set_cut({(leader.process.name, "cs4")})
        add_disk(script, 40)

        def waiting() -> set[tuple[int, int]]:
            return core.tables.copysets_of.get(lost, set()) - core.monitor.servers[leader.host.member_id].leads

        assert waiting()
        assert script.within(120, lambda: not waiting())
