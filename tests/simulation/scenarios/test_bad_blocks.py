"""Test backups, restores, copies and replication of a volume with a block of which no replica is intact."""

import asyncio

import pytest

from curve_storage.block.chunkserver.disk.chunk_file import DATA_START
from curve_storage.errors import Corruption
from curve_storage.model.lost_ranges import LOST_LABEL
from curve_storage.proto import mds_pb2
from curve_storage.proto import replications_pb2 as pb
from curve_storage.snapshotclone.state.tasks import TargetVolume
from curve_storage.units import BLOCK_SIZE, GiB
from tests.simulation.cluster.administrator import Administrator
from tests.simulation.cluster.snapshotclone import BackupService
from tests.simulation.cluster.world import World
from tests.simulation.runtime.disk import SimPath
from tests.simulation.scenarios.test_instant_restore import begin, read_in_batch
from tests.simulation.scenarios.test_replication import FIRST, replicating
from tests.simulation.scenarios.test_snapshot_operations import simulated

pytestmark = pytest.mark.timeout(600)
SECOND_BLOCK = f"{BLOCK_SIZE}-{2 * BLOCK_SIZE - 1}"


def damage(world: World, character: str) -> None:
    """Flip a bit in every replica of the second block of a chunk that consists of this character."""
    position = DATA_START + BLOCK_SIZE
    damaged = 0
    for machine in world.chunkservers:
        for copyset in machine.server.copysets.by_group.values():
            copyset.flush_applied()
        for _, file in machine.disk.files(machine.disk.find(SimPath(f"/{machine.process.name}/data"))):
            if bytes(file.read(position, BLOCK_SIZE)) == character.encode() * BLOCK_SIZE:
                file.flip(position, 0)
                damaged += 1
    assert damaged == len(world.chunkservers)


async def create_damaged(admin: Administrator) -> BackupService:
    service = await BackupService.start(admin)
    await admin.create("/v", "aXcd")
    await asyncio.sleep(2)
    damage(admin.world, "X")
    return service


async def get_lost(admin: Administrator, path: str) -> str:
    request = mds_pb2.GetVolumeRequest(volume=mds_pb2.VolumeRef(path=path))
    return (await admin.call(admin.mds.namespace.GetVolume, request)).volume.labels.get(LOST_LABEL, "")


@simulated
async def test_bad_block_fails_only_its_own_read_and_is_named_by_its_offset(admin: Administrator) -> None:
    await admin.create("/v", "...d")
    volume = await admin.open("/v")
    await volume.write(GiB + BLOCK_SIZE, b"X" * BLOCK_SIZE)
    await asyncio.sleep(2)
    damage(admin.world, "X")
    good = read_in_batch(volume, GiB)
    bad = read_in_batch(volume, GiB + BLOCK_SIZE)
    volume.submit()
    assert await good == b"d" * BLOCK_SIZE
    assert f"bytes {GiB + BLOCK_SIZE}-{GiB + 2 * BLOCK_SIZE - 1} of the volume" in str(await bad)


@simulated
async def test_backups_are_damaged_until_the_bad_block_is_overwritten(admin: Administrator) -> None:
    service = await create_damaged(admin)
    manager = service.manager
    for name in ("first", "unchanged"):
        backup = await service.back_up("/v", name)
        assert (await manager.catalog.find(backup)).lost_ranges == SECOND_BLOCK
    assert [each.damaged for each in await manager.catalog.list_latest()] == [True]
    for refused in (await manager.verify(backup), await manager.restore(backup, TargetVolume(path="/new"))):
        assert f"bytes {SECOND_BLOCK}" in (await service.finish(refused.id, check=False)).error.what
    partial = await service.finish((await manager.restore(backup, TargetVolume(path="/new"), allow_loss=True)).id)
    assert partial.problem_count == 1 and await get_lost(admin, "/new") == SECOND_BLOCK

    await admin.write("/v", ".b..")
    await service.restore(await service.back_up("/v", "healed"), "/healed")
    await admin.expect({"/new": "a.cd", "/healed": "abcd"})
    assert not await get_lost(admin, "/healed")


@simulated
async def test_instant_restore_fails_reads_of_the_lost_block_until_it_is_overwritten(admin: Administrator) -> None:
    service = await create_damaged(admin)
    backup = await service.back_up("/v")
    task = await begin(service, backup)
    volume = await admin.open("/new")
    for _ in ("on demand", "after the background copy"):
        with pytest.raises(Corruption, match=f"bytes {SECOND_BLOCK}"):
            await volume.read(BLOCK_SIZE, BLOCK_SIZE)
        assert bytes(await volume.read(0, BLOCK_SIZE)) == b"a" * BLOCK_SIZE
        await admin.until("the task waits", lambda: service.runner.get_error(service.runner.get(task.id)))
    again = await service.back_up("/new")
    assert (await service.manager.catalog.find(again)).lost_ranges == SECOND_BLOCK
    await admin.settle()
    await volume.write(BLOCK_SIZE, b"b" * BLOCK_SIZE)
    await volume.close()
    await service.runner.redirect(task.id)
    await service.finish(task.id)

    accepted = await service.finish((await begin(service, backup, "/zeros", allow_loss=True)).id)
    assert accepted.problem_count == 1
    await admin.expect({"/new": "abcd", "/zeros": "a.cd"})


@simulated
async def test_copy_lists_the_bad_block_and_labels_the_new_volume(admin: Administrator) -> None:
    service = await create_damaged(admin)
    task = await service.manager.copy(mds_pb2.VolumeRef(path="/v"), 0, TargetVolume(path="/copy"))
    (problem,) = (await service.finish(task.id)).problems
    assert problem.startswith(f"bytes {BLOCK_SIZE} to {2 * BLOCK_SIZE - 1}:")
    assert await get_lost(admin, "/copy") == SECOND_BLOCK
    await admin.expect({"/copy": "a.cd"})


@pytest.mark.parametrize("ending", ["overwrite", "move"])
def test_bad_block_is_reported_at_both_sites_and_holds_up_no_point(ending: str) -> None:
    with replicating() as (a, b):
        a.do(a.admin.create("/cache", "cXcc"))
        a.sleep(2)
        damage(a.world, "X")
        a.apply(0, *FIRST, "cache")
        b.wait_for_point(**FIRST, cache="c.cc")
        a.write(data="b...", cache="d...")
        b.wait_for_point(data="baaa", log="a.a.", cache="d.cc")
        for site in (a, b):
            site.wait_for(pb.PHASE_REPLICATING, f"cache: the standby has zeros in bytes {SECOND_BLOCK}")
        if ending == "overwrite":
            a.write(cache=".e..")
            b.wait_for_point(data="baaa", log="a.a.", cache="decc")
            a.until(lambda: not a.status().message and not b.status().message)
        else:
            a.demote()
            b.promote()
            assert b.do(get_lost(b.admin, b.path("cache"))) == SECOND_BLOCK
