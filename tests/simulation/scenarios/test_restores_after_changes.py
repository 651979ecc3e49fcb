"""Test restores of metadata that predates a change: of the disks and pools, or one that a survivor has missed."""

import asyncio
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.client import metadata_backup
from curve_storage.mds.view.builder import RETIRED
from curve_storage.proto import mds_pb2 as pb
from tests.simulation.cluster.administrator import run_to_end
from tests.simulation.cluster.steady_load import retry_until_ready
from tests.simulation.cluster.world import StorageMachine, World
from tests.simulation.runtime.patches import simulated
from tests.simulation.scenarios.test_lost_copysets import LossAdministrator
from tests.simulation.scenarios.test_metadata_restores import destroyed, unreachable

pytestmark = [pytest.mark.timeout(600), pytest.mark.slow]


def run(scenario: Callable[[Any], Awaitable[None]], copysets: int = 1) -> None:
    world = World(5)
    world.storm = False
    world.ledger = SimpleNamespace(applied=lambda *_: None)  # The ledger would object to the loss of commands.
    world.chunkservers += [StorageMachine(world, number + 1) for number in range(3)]
    run_to_end(LossAdministrator(world, scenario, copysets), simulated(world))


async def add_pool(admin: LossAdministrator, *, disks: int, replicas: int) -> list[StorageMachine]:
    """Create the pool "other" with one copyset and the volume /other, and return its disks."""
    machines = [StorageMachine(admin.world, number + 4, pool="other") for number in range(disks)]
    for machine in machines:
        admin.world.chunkservers.append(machine)
        admin.world.scheduler.later(0.01, machine.process.start)
    await admin.until("all disks have registered", lambda: all(each.serving for each in machines))
    await asyncio.sleep(2)
    await admin.call(admin.mds.topology.CreatePool, pb.CreatePoolRequest(name="other", copysets=1, replicas=replicas))
    await admin.until("all replicas exist", lambda: not admin.tables.unestablished)
    await admin.create("/other", "a...", pool="other")
    return machines


async def retire(admin: LossAdministrator, *machines: StorageMachine) -> None:
    ids = [each.host.member_id for each in machines]
    for each in ids:
        request = pb.SetChunkServerStateRequest(chunkserver_id=each, admin=pb.ADMIN_STATE_PENDING)
        await admin.call(admin.mds.topology.SetChunkServerState, request)
    await admin.until("they are retired", lambda: all(admin.tables.chunkservers[e].admin == RETIRED for e in ids))
    for machine in machines:
        admin.world.kill(machine.process, power=True)


async def restore_twice(admin: LossAdministrator, backup: dict[str, bytes]) -> None:
    """Restore a backup without declaring any disk lost, and check that no loss is reported."""
    for _ in range(2):
        await asyncio.sleep(10)
        try:
            findings = await asyncio.wait_for(admin.restore_metadata(backup), 40)
        except TimeoutError:
            pytest.fail(admin.world.term().restore.status)
        assert "data_missing" not in findings
        assert not {"data_lost", "data_rescued"}.intersection(admin.codes())


def test_backup_from_before_a_disk_was_retired_is_restored_without_a_loss() -> None:
    async def scenario(admin: LossAdministrator) -> None:
        machines = await add_pool(admin, disks=2, replicas=1)
        backup = admin.back_up_metadata()
        (member,) = admin.tables.copysets[admin.copyset_at("/other", 0)].members
        await retire(admin, next(each for each in machines if each.host.member_id == member))
        await restore_twice(admin, backup)
        await admin.expect({"/other": "a..."})
        await admin.until_reasons()

    run(scenario)


@pytest.mark.parametrize("disks", ["running", "retired", "destroyed", "one was down"])
def test_backup_from_before_a_pool_was_deleted_is_restored_without_a_loss(disks: str) -> None:
    async def scenario(admin: LossAdministrator) -> None:
        await admin.create("/v", "a...")
        machines = await add_pool(admin, disks=3, replicas=3)
        backup = admin.back_up_metadata()
        await admin.delete("/other")
        await admin.until("it is removed", lambda: len(admin.tables.homes) == 1)
        if disks == "one was down":
            admin.world.kill(machines[0].process, power=True)
        await admin.call(admin.mds.topology.DeletePool, pb.DeletePoolRequest(name="other"))
        await asyncio.sleep(10)
        if disks == "retired":
            await retire(admin, *machines)
            await asyncio.sleep(10)
        if disks == "destroyed":
            for machine in machines:
                admin.world.kill(machine.process, power=True)
        if disks == "one was down":
            await retry_until_ready(lambda: metadata_backup.load(admin.mds, backup, force=True))
            admin.world.scheduler.later(0.01, machines[0].process.start)
        await restore_twice(admin, backup)
        assert len(admin.tables.homes) == len(admin.tables.segments) == len(admin.tables.pools) == 1
        if disks != "destroyed":
            await admin.until_reasons()
        await admin.expect({"/v": "a..."})

    run(scenario)


def test_clone_keeps_its_source_if_only_a_lost_copyset_has_recorded_the_snapshot() -> None:
    async def scenario(admin: LossAdministrator) -> None:
        backup = admin.back_up_metadata()
        await admin.create("/v", "....")
        ((volume, home),) = admin.tables.homes.items()
        first, second = home.copysets
        writer = await admin.open("/v")
        # The data, and the facts of the clone, go to other copysets than the facts of the source.
        with unreachable(first, second):
            await writer._lookup.get(0, allocate=True)
        await writer.close()
        await admin.write("/v", "aaa.")
        with unreachable(first):
            await admin.snapshot("/v@s")
            await asyncio.sleep(2)
            with unreachable(first, second):
                await admin.clone("/v@s", "/clone")
                await admin.write("/clone", "c...")
        with destroyed(second):
            for _ in range(2):
                await admin.restore_metadata(backup)
                await admin.settle()
            await admin.write("/v", "bbb.")
            await admin.expect({"/v": "bbb.", "/clone": "caa."})
            await admin.delete("/v")
            await asyncio.sleep(20)
            await admin.expect({"/clone": "caa."})
            await admin.flatten("/clone")
            await admin.until("the source is removed", lambda: volume not in admin.tables.entries)
            await admin.expect({"/clone": "caa."})

    run(scenario, copysets=4)


def test_restore_removes_only_the_deleted_pool_if_a_later_one_has_its_name_and_its_paths() -> None:
    async def scenario(admin: LossAdministrator) -> None:
        await add_pool(admin, disks=3, replicas=3)
        await admin.snapshot("/other@s")
        await admin.rollback("/other@s")
        await admin.clone("/other@s", "/copy")
        await admin.settle()
        backup = admin.back_up_metadata()
        await admin.delete_everything()
        await admin.call(admin.mds.topology.DeletePool, pb.DeletePoolRequest(name="other"))
        await admin.call(admin.mds.topology.CreatePool, pb.CreatePoolRequest(name="other", copysets=1))
        await admin.until("all replicas exist", lambda: not admin.tables.unestablished)
        await admin.create("/other", "b...", pool="other")
        await admin.create("/blank", "....", pool="other")
        await restore_twice(admin, backup)
        await admin.expect({"/other": "b...", "/blank": "...."})
        assert len(admin.tables.homes) == len(admin.tables.pools) == 2
        await admin.until_reasons()
        await admin.delete_everything()

    run(scenario)
