"""Test the remedies for tasks that wait for a bucket, a site or space that never comes."""

import asyncio

import pytest

from curve_storage.errors import CurveError, SnapshotSpaceFull
from curve_storage.fs.admin import lifecycle
from curve_storage.proto import filesystems_pb2, mds_pb2
from curve_storage.proto import replications_pb2 as pb
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB
from tests.simulation.cluster.administrator import Administrator, run_scenario
from tests.simulation.cluster.snapshotclone import BackupService
from tests.simulation.fs import backups
from tests.simulation.fs.store import Store
from tests.simulation.fs.world import FILESYSTEM
from tests.simulation.scenarios.test_instant_restore import begin, describe, paused_restore
from tests.simulation.scenarios.test_replication import FIRST, SECOND, THIRD, replicating


def test_instant_restore_ends_after_its_bucket_was_replaced_by_an_empty_one() -> None:
    async def scenario(admin: Administrator) -> None:
        service, backup, task = await paused_restore(admin)
        await admin.write("/new", "w...")
        service.store.objects.clear()
        service.store.away = False
        await asyncio.sleep(120)
        assert f"{backup} /new --partial" in (await describe(admin)).restore.problem
        await begin(service, backup, allow_loss=True)
        await service.finish(task.id)
        await service.restore(await service.back_up("/new"), "/again")
        await admin.expect({"/new": "w...", "/again": "w..."})

    run_scenario(scenario)


def test_backup_that_waits_for_its_bucket_can_be_cancelled_and_frees_its_snapshot() -> None:
    async def scenario(admin: Administrator) -> None:
        service = await BackupService.start(admin)
        await admin.create("/v", "abcd")
        service.store.on_upload = lambda process: setattr(service.store, "away", True)
        backup = await service.start_backup("/v")
        await asyncio.sleep(30)
        assert await admin.snapshots()
        assert (await service.manager.cancel(backup)).error
        await asyncio.sleep(30)
        assert not await admin.snapshots()
        await admin.delete("/v")

    run_scenario(scenario)


@pytest.mark.parametrize("remedy", ["delete", "raise"])
def test_snapshots_resume_after_a_single_one_has_reached_the_limit(remedy: str) -> None:
    async def scenario(admin: Administrator) -> None:
        async def set_limit(percent: int) -> None:
            request = mds_pb2.UpdateVolumeRequest(
                volume=mds_pb2.VolumeRef(path="/v"), labels={"snapshotSpacePercent": str(percent)}
            )
            await admin.call(admin.mds.namespace.UpdateVolume, request)

        await admin.call(admin.mds.namespace.CreateVolume, mds_pb2.CreateVolumeRequest(path="/v", size=GiB))
        await set_limit(1)
        device = await admin.open("/v")
        await device.write(0, b"a" * BLOCK_SIZE)
        await admin.snapshot("/v@only")
        # Only the snapshot needs the chunk now, which is more than 1% of the volume.
        await device.discard(0, CHUNK_SIZE)
        await device.close()
        with pytest.raises(SnapshotSpaceFull):
            await admin.snapshot("/v@next")
        await (admin.delete("/v@only") if remedy == "delete" else set_limit(200))
        await admin.settle()
        await admin.snapshot("/v@next")

    run_scenario(scenario)


@pytest.mark.slow
def test_demotion_whose_peer_is_gone_is_taken_back_and_the_replication_deleted() -> None:
    with replicating() as (a, b):
        b.stop()
        a.write(**SECOND)
        a.apply(pb.ROLE_STANDBY)
        a.wait_for(pb.PHASE_DEMOTING, "waiting for the other site")
        a.promote(force=True)
        assert a.read() == SECOND
        a.write(**THIRD)
        a.delete()
        assert not a.snapshots()
        assert {key: a.do(a.admin.read(f"/{key}")) for key in THIRD} == THIRD


@pytest.mark.slow
def test_deletion_of_a_replication_frees_its_volumes_without_the_bucket_and_ends_with_a_new_one() -> None:
    with replicating() as (a, b):
        path = b.path("data")
        a.stop()
        b.store.away = True
        b.ask(lambda manager: manager.delete("shop"))
        b.sleep(30)
        assert b.status().phase == pb.PHASE_DELETING
        assert b.do(b.admin.read(path)) == FIRST["data"]
        b.do(b.admin.write(path, "wxyz"))
        b.store.objects.clear()
        b.store.away = False
        b.until(lambda: not b.ask(lambda manager: manager.list_all()))
        assert b.do(b.admin.read(path)) == "wxyz"


@pytest.mark.slow
def test_file_system_whose_store_is_gone_is_deleted_as_the_error_says() -> None:
    async def scenario(admin: backups.FilesAdministrator) -> None:
        service = admin.connection.mds.filesystems
        for mount in (await service.Get(filesystems_pb2.NameRequest(name=FILESYSTEM))).mounts:
            await service.ReleaseMount(filesystems_pb2.ReleaseRequest(mount_id=mount.id))
        admin.world.store.away = True
        with pytest.raises(CurveError, match=f"curve fs delete {FILESYSTEM} --yes --leave-objects"):
            await lifecycle.delete(admin.connection, FILESYSTEM)
        await lifecycle.delete(admin.connection, FILESYSTEM, leave_objects=True)
        assert not (await service.List(filesystems_pb2.ListRequest())).filesystems

    backups.run_scenario(scenario)


@pytest.mark.slow
def test_files_whose_store_is_gone_are_restored_in_another_file_system() -> None:
    async def scenario(admin: backups.FilesAdministrator) -> None:
        world = admin.world
        backup = await admin.back_up("last")
        # The ledger knows only one file system.
        world.ledger.applied = lambda *_: None
        world.store.objects.clear()
        world.store.away = True
        # The next scheduled backup waits for the lost store, and must not hold up the restore.
        await admin.until_waiting(await admin.start_backup("next", full=True))
        world.open_store = {"/store": world.store, "/new": Store(world)}.__getitem__
        await lifecycle.create(admin.connection, "new", store="/new", options={})
        await admin.service.restore(backup, f"new/{backups.CLAIM}")
        assert await admin.read_files(backups.CLAIM, "new") == admin.files

    backups.run_scenario(scenario)
