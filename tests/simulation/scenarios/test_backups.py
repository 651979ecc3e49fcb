"""Test the tasks of the snapshotclone service with the real MDS, chunkservers and client."""

import itertools
from typing import Any

import pytest

from curve_csi.block.volume_id import DIRECTORY as CSI_DIRECTORY
from curve_operator.names import STORE_DIRECTORY
from curve_storage.client.copyset_client import CopysetClient
from curve_storage.errors import PermissionDenied, SnapshotSpaceFull, Unavailable
from curve_storage.mds.snapshots import chains
from curve_storage.mds.state.restore_findings import LOST_AND_FOUND
from curve_storage.model import snapshot_space
from curve_storage.proto import backups_pb2, mds_pb2
from curve_storage.snapshotclone.state.tasks import TargetVolume
from curve_storage.snapshotclone.store.format import PIECE_BYTES
from curve_storage.units import CHUNK_SIZE, GiB
from tests.simulation.cluster.administrator import Administrator, run_scenario
from tests.simulation.cluster.snapshotclone import BackupService
from tests.simulation.scenarios.test_snapshot_operations import Steps, simulated

pytestmark = pytest.mark.timeout(600)


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["mds", "cs1", "cs2", "cs3"])
def test_backup_and_restore_survive_a_crash_at_every_step(victim: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The service's own requests to chunkservers count as steps too."""
    steps = Steps(monkeypatch)
    call = CopysetClient.call

    async def counted_call(*arguments: Any, **options: Any) -> Any:
        await steps.step()
        return await call(*arguments, **options)

    monkeypatch.setattr(CopysetClient, "call", counted_call)

    async def scenario(admin: Administrator) -> None:
        service = await BackupService.start(admin)
        await admin.create("/v", "abc.")
        steps.action = lambda: admin.crash_during_request(victim)
        for step in itertools.count():
            print(f"step {step}")
            await admin.until("all daemons run", lambda: all(each.alive for each in admin.world.daemons()))
            steps.left = step
            await service.restore(backup := await service.back_up("/v"), "/restored")
            has_crashed = steps.disarm()
            await admin.expect({"/restored": "abc."})
            assert (await admin.snapshots(), len(service.names("checkpoint"))) == ([], 1)
            await service.delete(backup)
            await admin.delete("/restored")
            await admin.settle()
            await service.collect()
            assert not service.store.objects
            if not has_crashed:
                break
        assert step >= 20
        await admin.check_nothing_leaks()

    run_scenario(scenario)


@simulated
async def test_resumed_upload_does_not_adopt_a_truncated_object(admin: Administrator) -> None:
    service = await BackupService.start(admin)
    store = service.store
    await admin.create("/v", "abcd")
    store.on_upload = lambda _: setattr(store, "full", bool(service.names("pack")))
    backup = await service.start_backup("/v")
    await admin.until("the upload waits", lambda: service.runner.get_error(service.runner.get(backup)))
    (name,) = service.names("pack")
    store.objects[name] = store.objects[name][:9]
    store.on_upload = lambda _: None
    store.full = False
    await service.finish(backup)
    await service.restore(backup, "/restored")
    await admin.expect({"/restored": "abcd"})


@simulated
async def test_expired_deletion_keeps_a_recovered_backup(admin: Administrator) -> None:
    service = await BackupService.start(admin)
    await admin.create("/v", "abcd")
    backup = await service.back_up("/v")
    copy = dict(service.store.objects)
    await service.delete(backup)
    service.store.objects.update(copy)
    await service.runner.expire(0)
    assert not service.runner.list_tasks()
    await service.restore(backup, "/restored")
    await admin.expect({"/restored": "abcd"})


@simulated
async def test_failing_clean_up_does_not_block_the_expiry_of_later_tasks(admin: Administrator) -> None:
    service = await BackupService.start(admin)
    await admin.create("/v", "a...")
    await service.delete(await service.back_up("/v"))
    service.store.on_upload = lambda _: setattr(service.store, "away", len(service.names("list")) == 4)
    failed = await service.start_backup("/v")
    await admin.until("the upload waits", lambda: service.runner.get_error(service.runner.get(failed)))
    await service.runner.redirect(failed, has_index=True)
    await service.manager.cancel(failed)
    service.store.on_upload = lambda _: None
    service.store.away = False
    await service.finish(failed, check=False)
    await service.back_up("/v")
    service.store.away = True
    await service.runner.expire(0)
    assert [task.id for task in service.runner.list_tasks()] == [failed]


@simulated
async def test_refused_deletion_fails_and_leaves_the_backup_restorable(admin: Administrator) -> None:
    service = await BackupService.start(admin)
    await admin.create("/v", "abcd")
    backup = await service.back_up("/v")

    def refuse(name: str) -> None:
        raise Unavailable("AccessDenied")

    service.store.on_delete = refuse
    for _ in range(2):
        deletion = await service.finish((await service.manager.delete_backup(backup)).id, check=False)
        assert deletion.error.code == PermissionDenied.code
    await service.collect()
    assert (await service.manager.catalog.find("/v@backup")).state == backups_pb2.STATE_DONE
    await service.restore(backup, "/restored")
    await admin.expect({"/restored": "abcd"})
    service.store.on_delete = lambda name: None
    await service.delete(backup)
    assert not await service.manager.catalog.list_backups()


@simulated
async def test_partial_restore_lists_what_is_lost_until_the_next_backup_heals_it(admin: Administrator) -> None:
    service = await BackupService.start(admin)
    await admin.create("/v", "ab.d")
    await service.back_up("/v", "first")
    before = service.names("pack")
    await admin.write("/v", "..c.")
    backup = await service.back_up("/v")
    manager = service.manager
    (victim,) = set(service.names("pack")) - set(before)
    del service.store.objects[victim]
    failed = await service.finish((await manager.restore(backup, TargetVolume(path="/new"))).id, check=False)
    assert failed.error.where.endswith(victim) and "--partial" in failed.error.todo
    task = await service.finish((await manager.restore(backup, TargetVolume(path="/new"), allow_loss=True)).id)
    assert task.problems == (f"bytes {CHUNK_SIZE} to {CHUNK_SIZE + PIECE_BYTES - 1}: /store/{victim}",)
    await service.back_up("/v", "third")
    await service.restore(backup, "/healed")
    await admin.expect({"/new": "ab.d", "/healed": "abcd"})


@simulated
async def test_rest_user_cannot_create_volumes_at_the_paths_of_other_components(admin: Administrator) -> None:
    service = await BackupService.start(admin)

    async def create(path: str) -> None:
        request = mds_pb2.CreateVolumeRequest(path=path, size=GiB, owner="eve", create_parents=True)
        await admin.call(admin.mds.namespace.CreateVolume, request)

    async def clone_to(path: str) -> str:
        return (await service.rest("eve", "Clone", Source="/v", Destination=path, Lazy="true"))["Code"]

    await create("/v")
    for directory in (CSI_DIRECTORY, STORE_DIRECTORY, LOST_AND_FOUND):
        assert [await clone_to(path) for path in (directory, f"{directory}/", f"/{directory}")] == ["-7"] * 3
        # A directory belongs to the owner of the first volume in it.
        await create(f"{directory}/first")
        assert await clone_to(f"{directory}/second") == "-7"
    assert await clone_to(f"{CSI_DIRECTORY}2") == "0"


@simulated
async def test_recover_keeps_a_volume_that_was_renamed_in_the_meantime(admin: Administrator) -> None:
    service = await BackupService.start(admin)
    await admin.create("/v", "aaaa")
    backup = await service.back_up("/v")
    await admin.write("/v", "bbbb")
    reply = await service.rest("root", "Recover", Source=backup, Destination="/v", Lazy="false")
    service.store.away = True
    request = mds_pb2.RenameVolumeRequest(volume=mds_pb2.VolumeRef(path="/v"), target_path="/kept")
    await admin.call(admin.mds.namespace.RenameVolume, request)
    service.store.away = False
    await service.finish(reply["UUID"])
    await admin.expect({"/v": "aaaa", "/kept": "bbbb"})


@simulated
async def test_non_lazy_clone_whose_path_was_taken_is_not_reported_as_done(admin: Administrator) -> None:
    service = await BackupService.start(admin)
    await admin.create("/v", "aaaa")
    reply = await service.rest("root", "Clone", Source="/v", Destination="/c", Lazy="false")
    await admin.create("/c", "....")
    task = await service.finish(reply["UUID"], check=False)
    assert task.error is not None and "already exists" in task.error.what
    await admin.expect({"/c": "...."})


def test_lazy_clone_that_cannot_share_its_source_becomes_a_full_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chains, "MAX_CHAIN", 1)

    async def scenario(admin: Administrator) -> None:
        service = await BackupService.start(admin)
        await admin.create("/v", "aaaa")
        for source, path, status in (("/v", "/c", 7), ("/c", "/d", 0)):
            task = (await service.rest("root", "Clone", Source=source, Destination=path, Lazy="true"))["UUID"]
            await service.finish(task)
            assert (await service.rest("root", "GetCloneTasks", UUID=task))["TaskInfos"][0]["TaskStatus"] == status
            await admin.expect({path: "aaaa"})
        assert not admin.world.term().namespace.lookup(["d"]).sources and await admin.snapshots() == []

    run_scenario(scenario)


@simulated
async def test_volume_at_its_limit_is_still_backed_up(admin: Administrator) -> None:
    service = await BackupService.start(admin)
    await admin.create("/v", "abc.")
    request = mds_pb2.UpdateVolumeRequest(volume=mds_pb2.VolumeRef(path="/v"), labels={snapshot_space.PARAMETER: "0"})
    await admin.call(admin.mds.namespace.UpdateVolume, request)
    with pytest.raises(SnapshotSpaceFull):
        await admin.snapshot("/v@s")
    await service.restore(await service.back_up("/v"), "/restored")
    await admin.expect({"/restored": "abc."})
