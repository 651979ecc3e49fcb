"""Test copysets that a member or a backup of the metadata has missed, and the pools that have them."""

import asyncio
import random
from contextlib import suppress
from functools import partial

import pytest

from curve_storage.client import metadata_backup
from curve_storage.consensus.api import Role
from curve_storage.errors import CurveError, DataLost
from curve_storage.mds.state import restore_findings
from curve_storage.mds.state.records import CopysetRecord, encode
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.view.model import Step, StepKind
from curve_storage.proto import mds_pb2 as pb
from curve_storage.proto import metadata_pb2
from curve_storage.replica_server.copysets import _write_damage_marker
from curve_storage.units import BLOCK_SIZE
from curve_storage.wire.messages import group_id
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


async def damage(machine: StorageMachine, *keys: CopysetKey) -> None:
    """Make these replicas of a disk, or all of them, corrupt from its next start on."""
    copysets = machine.server.copysets
    for group in [group_id(*key) for key in keys] or copysets.by_group:
        machine.process.loop.later(0, partial(_write_damage_marker, copysets.path(group), "a bit has flipped"))
    await asyncio.sleep(1)


async def load(site: Rescuer, backup: dict[str, bytes]) -> None:
    await retry_until_ready(lambda: metadata_backup.load(site.mds, backup, force=True))


async def grow_pool(site: Rescuer, machines: list[StorageMachine]) -> list[CopysetKey]:
    """Add two copysets on these disks, as the growth of a pool does, and wait until they can take data."""
    pool = site.tables.pool_named("default").id
    members = tuple(sorted(site.ids[each] for each in machines))
    records = [CopysetRecord(pool=pool, id=number, members=members) for number in (8, 9)]
    term = site.world.term()
    loop = next(each for each in site.world.mds if each.daemon._term is term).process.loop
    loop.later(0, lambda: loop.create_task(term.context.state.commit(*records)))
    await asyncio.sleep(2)
    await site.until("they can take data", lambda: not site.tables.unestablished)
    return [(pool, each.id) for each in records]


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
        # An old loss cannot have taken the copyset's data.
        await replace_one_disk(site)
        members = tuple(sorted(site.ids[each] for each in site.disks))
        new = CopysetRecord(pool=site.tables.pool_named("default").id, id=3, members=members)
        await check_restore_disturbs_nothing(site, site.back_up_metadata() | {new.key: encode(new)})

    run(scenario, disks=4, replicas=3)


async def restore_with_late_disks(
    site: Rescuer, backup: dict[str, bytes], first: StorageMachine, late: list[StorageMachine]
) -> None:
    """Restore a backup while only the disk `first` runs, and start the others 10 seconds later."""
    site.stop(*late)
    await load(site, backup)
    site.start(first)
    await asyncio.sleep(10)
    site.start(*late)
    await site.until("the restore ends", lambda: not site.tables.restore)


def test_restore_finds_a_copyset_that_is_first_reported_during_the_inventory() -> None:
    async def scenario(site: Rescuer) -> None:
        await site.create("/v", "....")
        await asyncio.sleep(3)
        backup = site.back_up_metadata()
        absent, *others = site.disks
        site.stop(absent)
        new = await grow_pool(site, site.disks)
        await site.write("/v", "abcd")
        assert any(map(site.tables.chunks_in.get, new))
        await restore_with_late_disks(site, backup, absent, others)
        await site.expect({"/v": "abcd"})

    run(scenario)


@slow
@pytest.mark.parametrize(("pool", "replicas"), [("two", 2), ("local@cs4", 1)])
def test_restore_finds_a_pool_that_is_first_reported_during_the_inventory(pool: str, replicas: int) -> None:
    async def scenario(site: Rescuer) -> None:
        await site.create("/v", "abcd")
        await asyncio.sleep(3)
        backup = site.back_up_metadata()
        absent, *others = site.disks
        site.stop(absent)
        added = [StorageMachine(site.world, 4 + number, pool=pool) for number in range(replicas)]
        site.world.chunkservers += added
        site.start(*added)
        await site.until("they serve", lambda: all(each.serving for each in added))
        await asyncio.sleep(3)
        await site.call(site.mds.topology.CreatePool, pb.CreatePoolRequest(name=pool, replicas=replicas, copysets=1))
        await site.create("/w", "wxyz", pool=pool)
        await asyncio.sleep(5)
        await restore_with_late_disks(site, backup, absent, [*others, *added])
        await site.expect({"/v": "abcd", "/w": "wxyz"})

    run(scenario)


@slow
def test_restore_gives_up_an_unknown_copyset_of_which_only_a_corrupt_replica_is_left() -> None:
    async def scenario(site: Rescuer) -> None:
        await site.create("/v", "abcd")
        backup = site.back_up_metadata()
        ruined, _ = await grow_pool(site, site.disks)
        survivor, *lost = site.disks
        await damage(survivor, ruined)
        await site.lose(*site.disks)
        await load(site, backup)
        site.start(survivor)
        await asyncio.sleep(10)
        await site.rescue(*lost)
        await site.until("the restore ends", lambda: not site.tables.restore)
        assert site.tables.lost_copysets.keys() == {ruined}
        assert restore_findings.may_miss_data(site.tables)

    run(scenario)


@slow
def test_unknown_copyset_with_two_corrupt_replicas_can_be_rescued_during_a_restore() -> None:
    async def scenario(site: Rescuer) -> None:
        await site.create("/v", "abcd")
        backup = site.back_up_metadata()
        ruined, _ = await grow_pool(site, site.disks)
        _, *damaged = site.disks
        for machine in damaged:
            await damage(machine, ruined)
        await site.lose(*damaged)
        await load(site, backup)
        site.start(*damaged)
        await asyncio.sleep(10)
        await site.call(site.mds.topology.Rescue, pb.RescueRequest(disks=[str(site.ids[damaged[0]])]))
        await site.until("the restore ends", lambda: not site.tables.restore)

    run(scenario)


@slow
def test_member_that_missed_a_move_votes_for_a_member_of_which_the_metadata_does_not_know() -> None:
    async def scenario(site: Rescuer) -> None:
        _, members, _ = await recreate_pool(site)
        await site.create("/v", "abcd")
        await keep_offline_members(site)
        await site.call(site.mds.schedule.SetScheduler, pb.SetSchedulerRequest(name="copyset", enabled=False))
        new = StorageMachine(site.world, 4)
        site.world.chunkservers.append(new)
        site.start(new)
        await site.until("it serves", lambda: new.serving)
        await asyncio.sleep(2)
        backup = site.back_up_metadata()
        [key] = site.tables.copysets
        stale, former, leader = sorted(members, key=lambda each: site.statuses(each)[0].role is Role.LEADER)
        site.stop(stale)
        # The balancer starts such a move for as long as it takes `stale` for online.
        context = site.world.term().context
        step = Step(key, StepKind.CHANGE_PEER, new.host.member_id, site.ids[former], "copyset", "balancing")
        assert context.operations.add(step, 1, now=context.clock.monotonic(), wall=context.clock.wall())
        await site.until("it has moved", lambda: is_unused(site, former) and not site.statuses(former))
        await site.lose(leader)
        await load(site, backup)
        site.start(stale)
        await site.until("the restore ends", lambda: not site.tables.restore)
        await site.expect({"/v": "abcd"})

    run(scenario)


async def form_new_cluster(site: Rescuer, *, with_pool: bool = False) -> StorageMachine:
    """Lose etcd and two disks, let empty disks register before the third reaches the MDS, and return that one."""
    survivor, *others = sorted(site.disks, key=site.ids.__getitem__)
    site.cut([survivor], site.world.mds)
    site.stop(*others, *site.world.mds)
    etcd = site.world.etcd
    site.world.kill(etcd.process, power=False)
    etcd.restore((1, {}, {}))
    site.start(etcd, *site.world.mds)
    site.replace(*others)
    await asyncio.sleep(15)
    assert len(site.tables.chunkservers) == 2
    if with_pool:
        # The new cluster uses the same groups and terms again.
        site._leaders.clear()
        await site.call(site.mds.topology.CreatePool, pb.CreatePoolRequest(name="default", replicas=2, copysets=1))
    site.cut([], [])
    await asyncio.sleep(15)
    return survivor


@slow
@pytest.mark.parametrize("has_configured_id", [False, True])
def test_survivor_of_a_lost_cluster_is_not_advised_to_erase_itself(has_configured_id: bool) -> None:
    async def scenario(site: Rescuer) -> None:
        await site.create("/v", "abcd")
        await asyncio.sleep(3)
        if has_configured_id:
            site.world.mds_settings = {"cluster_id": site.tables.cluster.cluster_id}
        survivor = await form_new_cluster(site)
        assert "do not erase" in survivor.server.daemon.heartbeat.problem.lower()
        assert site.reasons().keys() == {"metadata_outdated" if has_configured_id else "metadata_lost"}

    run(scenario)


@slow
def test_backup_can_replace_an_empty_cluster_that_was_formed_by_mistake() -> None:
    async def scenario(site: Rescuer) -> None:
        await site.create("/v", "abcd")
        await asyncio.sleep(3)
        backup = site.back_up_metadata()
        cluster_id = site.tables.cluster.cluster_id
        await form_new_cluster(site, with_pool=True)
        await load(site, backup)
        await site.until("the backup is loaded", lambda: site.tables.cluster.cluster_id == cluster_id)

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
        new = await grow_pool(site, [absent, *lost])
        await site.write("/v", "abcd")
        assert any(map(site.tables.chunks_in.get, new))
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
