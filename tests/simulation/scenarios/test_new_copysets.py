"""Test copysets that a member or a backup of the metadata has missed, and the pools that have them."""

import asyncio
import random
from contextlib import suppress
from functools import partial

import pytest

from curve_storage.client import metadata_backup
from curve_storage.errors import CurveError, DataLost
from curve_storage.mds.state import restore_findings
from curve_storage.mds.state.records import CopysetRecord, encode
from curve_storage.proto import mds_pb2 as pb
from curve_storage.proto import metadata_pb2
from curve_storage.replica_server.copysets import _write_damage_marker
from curve_storage.units import BLOCK_SIZE
from tests.simulation.cluster.steady_load import retry_until_ready
from tests.simulation.cluster.world import StorageMachine
from tests.simulation.scenarios.test_rescue import (
    Rescuer,
    begin_recreating_pool,
    is_unused,
    keep_offline_members,
    recreate_pool,
    run,
)

pytestmark = pytest.mark.timeout(600)
slow = pytest.mark.slow


async def damage(machine: StorageMachine) -> None:
    """Make all replicas of a disk corrupt from its next start on."""
    copysets = machine.server.copysets
    for group in copysets.by_group:
        machine.process.loop.later(0, partial(_write_damage_marker, copysets.path(group), "a bit has flipped"))
    await asyncio.sleep(1)


async def load(site: Rescuer, backup: dict[str, bytes]) -> None:
    await retry_until_ready(lambda: metadata_backup.load(site.mds, backup, force=True))


async def replace_one_disk(site: Rescuer) -> None:
    """Lose a disk, and wait until its replicas have been rebuilt on the others."""
    lost = site.disks.pop()
    await site.lose(lost)
    await site.rescue(lost)
    await site.until("its replicas are rebuilt", lambda: is_unused(site, lost) and not site.reasons())
    await asyncio.sleep(3)


async def check_restore_disturbs_nothing(site: Rescuer, backup: dict[str, bytes]) -> None:
    """Restore a backup while /v is attached, and check that this neither reports a loss nor fences the writer."""
    device = await site.attach("/v")
    await device.write(0, b"b" * BLOCK_SIZE)
    await asyncio.sleep(2)
    await load(site, backup)
    await asyncio.sleep(2)
    await site.until("the restore ends", lambda: not site.tables.restore)
    assert not site.tables.findings
    await device.write(0, b"c" * BLOCK_SIZE)


def test_member_that_is_briefly_down_during_a_creation_still_creates_its_replica() -> None:
    async def scenario(site: Rescuer) -> None:
        creation = await begin_recreating_pool(site)
        absent, second, _ = site.disks
        site.stop(absent)
        await asyncio.sleep(5)
        site.stop(second)
        site.start(absent)
        await creation
        await site.create("/v", "abcd")

    run(scenario)


@slow
def test_copyset_is_not_healthy_before_a_returning_member_has_its_replica() -> None:
    async def scenario(site: Rescuer) -> None:
        creation = await begin_recreating_pool(site)
        absent, second, _ = site.disks
        site.stop(absent)
        await creation
        await site.create("/v", "abcd")
        site.start(absent)
        while not (await site.call(site.mds.admin.GetStatus, pb.Empty())).copysets_healthy:
            await asyncio.sleep(0.2)
        site.stop(second)
        await site.expect({"/v": "abcd"})

    run(scenario)


@slow
def test_copyset_with_two_corrupt_replicas_on_working_disks_can_be_rescued() -> None:
    async def scenario(site: Rescuer) -> None:
        _, first, second = site.disks
        await site.create("/v", "abcd")
        await asyncio.sleep(1)
        for machine in (first, second):
            await damage(machine)
        await site.lose(first, second)
        site.start(first, second)
        await asyncio.sleep(10)
        await site.call(site.mds.topology.Rescue, pb.RescueRequest(disks=[str(site.ids[first])]))
        await site.until_rescued()
        await site.expect({"/v": "abcd"})

    run(scenario)


@slow
def test_restore_takes_no_members_from_a_damaged_replica() -> None:
    async def scenario(site: Rescuer) -> None:
        await replace_one_disk(site)
        backup = site.back_up_metadata()
        _, (damaged, *late), _ = await recreate_pool(site)
        await site.create("/v", "abcd")
        await damage(damaged)
        await site.lose(damaged, *late)
        await load(site, backup)
        site.start(damaged)
        await asyncio.sleep(10)
        site.start(*late)
        await site.until("the restore ends", lambda: not site.tables.restore)
        assert [len(each.members) for each in site.tables.copysets.values()] == [3]
        await site.expect({"/v": "abcd"})

    run(scenario, disks=4, replicas=3)


@slow
def test_restore_of_a_copyset_that_no_disk_has_created_disturbs_nothing() -> None:
    async def scenario(site: Rescuer) -> None:
        await site.create("/v", "a...")
        new = CopysetRecord(pool=site.tables.pool_named("default").id, id=3, members=tuple(sorted(site.ids.values())))
        await check_restore_disturbs_nothing(site, site.back_up_metadata() | {new.key: encode(new)})

    run(scenario)


@slow
def test_restore_after_two_disks_were_replaced_in_turn_disturbs_nothing() -> None:
    async def scenario(site: Rescuer) -> None:
        await site.create("/v", "a...")
        backup = site.back_up_metadata()
        await replace_one_disk(site)
        await replace_one_disk(site)
        await check_restore_disturbs_nothing(site, backup)

    run(scenario, disks=5, replicas=3)


@slow
@pytest.mark.parametrize("returns", [True, False])
def test_unknown_copyset_whose_reporting_member_has_no_replica_does_not_read_as_zeros(returns: bool) -> None:
    async def scenario(site: Rescuer) -> None:
        _, (_, *lost), [absent] = await recreate_pool(site)
        await site.create("/v", "....")
        backup = site.back_up_metadata()
        await keep_offline_members(site)
        await site.call(site.mds.schedule.SetScheduler, pb.SetSchedulerRequest(name="copyset", enabled=False))
        # The pool grows by two copysets, and one of their members fails at that moment.
        site.stop(absent)
        members = tuple(sorted(site.ids[each] for each in (absent, *lost)))
        pool = site.tables.pool_named("default").id
        new = [CopysetRecord(pool=pool, id=number, members=members) for number in (2, 3)]
        term = site.world.term()
        loop = next(each for each in site.world.mds if each.daemon._term is term).process.loop
        loop.later(0, lambda: loop.create_task(term.context.state.commit(*new)))
        await asyncio.sleep(2)
        await site.until("they can take data", lambda: not site.tables.unestablished)
        await site.write("/v", "abcd")
        assert any(site.tables.chunks_in.get((pool, each.id)) for each in new)
        await site.lose(*lost)
        await load(site, backup)
        site.start(absent)
        await asyncio.sleep(10)
        assert "may hold copysets that were added" in site.world.term().restore.status
        if returns:
            site.start(*lost)
            await site.until("the restore ends", lambda: not site.tables.restore)
            await site.expect({"/v": "abcd"})
            return
        await site.rescue(*lost)
        await site.until("the restore ends", lambda: not site.tables.restore)
        assert restore_findings.may_miss_data(site.tables)
        await site.call(site.mds.metadata.Accept, metadata_pb2.AcceptRequest())
        await asyncio.sleep(10)
        with pytest.raises(DataLost):
            await site.expect({"/v": "abcd"})

    run(scenario, disks=4, replicas=3)


@slow
def test_restore_after_a_rescue_keeps_the_replicas_and_zones_of_a_pool_that_the_backup_lacks() -> None:
    async def scenario(site: Rescuer) -> None:
        backup = site.back_up_metadata()
        _, (_, *lost), _ = await recreate_pool(site)
        await site.create("/v", "abcd")
        await site.lose(*lost)
        await site.rescue(*lost)
        await site.until_rescued()
        await site.restore_metadata(backup)
        pool = site.tables.pool_named("default")
        assert (pool.replicas, pool.zones) == (3, 3)

    run(scenario)


@slow
@pytest.mark.parametrize("seed", range(10, 18))
def test_power_cuts_around_a_creation_and_a_restore_lose_nothing(seed: int) -> None:
    rng = random.Random(seed)

    async def cut_power_three_times(site: Rescuer) -> None:
        for machine in rng.sample([*site.disks, *site.world.mds], 3):
            await asyncio.sleep(rng.choice([0, 0.1, 0.4, 2]))
            site.world.kill(machine.process, power=True)
            site.world.scheduler.later(rng.choice([1, 4, 10]), machine.process.start)

    async def scenario(site: Rescuer) -> None:
        backups = [site.back_up_metadata()]
        creation = await begin_recreating_pool(site)
        backups.append(site.back_up_metadata())
        await cut_power_three_times(site)
        with suppress(CurveError):
            await creation
        await site.create("/v", "abcd")
        backups.append(site.back_up_metadata())
        await asyncio.sleep(11)
        await load(site, rng.choice(backups))
        await cut_power_three_times(site)
        await asyncio.sleep(12)
        await site.until("the restore ends", lambda: not site.tables.restore)
        assert not restore_findings.may_miss_data(site.tables)
        await site.call(site.mds.metadata.Accept, metadata_pb2.AcceptRequest())
        await site.expect({"/v": "abcd"})
        await site.until("the cluster is healthy", lambda: not site.reasons())
        assert site.tables.pool_named("default").replicas == 3

    run(scenario, disks=3 + seed % 3, replicas=3, seed=seed)
