"""Test volumes that are used while they are being restored, with the real MDS, chunkservers, client and service."""

import asyncio
import random
import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from curve_csi.block import volume_id
from curve_csi.block.backend import BlockBackend
from curve_csi.block.snapshots.sources import VolumeSources
from curve_csi.proto import csi_pb2 as csi
from curve_csi.recovery.kube_objects import KubeObjects
from curve_csi.recovery.restore_events import RestoreEvents
from curve_csi.snapshots.handles import BACKUP_BY_UUID
from curve_kube.objects.core import Event
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.meta import Manifest
from curve_kube.objects.storage import PersistentVolume
from curve_storage.block.client.restore_writer import RestoreWriter
from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.errors import Cancelled, Corruption, CurveError, FailedPrecondition, Fenced, InUse, PermissionDenied
from curve_storage.mds.api import restore_service
from curve_storage.mds.volumes.facts import FactRecorder
from curve_storage.mds.volumes.instant_restores import SILENCE_SECONDS
from curve_storage.proto import backups_pb2, mds_pb2
from curve_storage.rpc import holder_messages
from curve_storage.snapshotclone.api.service import BackupsService
from curve_storage.snapshotclone.state.tasks import TargetVolume, Task
from curve_storage.snapshotclone.steps import instant_restore
from curve_storage.snapshotclone.steps.background_copy import BackgroundCopy
from curve_storage.snapshotclone.steps.piece_restorer import PieceRestorer
from curve_storage.snapshotclone.steps.task_run import TaskRun
from curve_storage.snapshotclone.store.backup_reader import BackupReader, PageCache
from curve_storage.snapshotclone.store.format import PIECE_BYTES, Page, Piece
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB, MiB
from tests.simulation.cluster.administrator import OFFSETS, Administrator, run_scenario
from tests.simulation.cluster.snapshotclone import BackupService
from tests.simulation.cluster.world import ClientMachine
from tests.simulation.fs.store import Store
from tests.simulation.scenarios.test_metadata_restores import destroyed, failed_allocation
from tests.simulation.scenarios.test_snapshot_operations import simulated

pytestmark = pytest.mark.timeout(600)
NEW = mds_pb2.VolumeRef(path="/new")


class ServiceMachine(ClientMachine):
    """The snapshotclone service in a process of its own, which can crash."""

    def __init__(self, admin: Administrator) -> None:
        super().__init__(admin.world, "snapshotclone")
        self.store = Store(admin.world)
        self.service: BackupService | None = None
        self.orders: list[Callable[[BackupService], Awaitable[object]]] = []
        self.results: list[object] = []
        admin.nodes.append(self)

    async def work(self, cluster: Cluster) -> None:
        self.connection = cluster
        self.service = None
        self.service = await BackupService.start(self, self.store, ttl=10)
        while True:
            while self.orders:
                self.results.append(await self.orders.pop(0)(self.service))
            await asyncio.sleep(0.1)

    async def until(self, what: str, condition: Callable[[], object]) -> None:
        while not condition():
            await asyncio.sleep(0.2)


async def begin(service: BackupService, backup: str, path: str = "/new", *, allow_loss: bool = False) -> Task:
    return await service.manager.restore(backup, TargetVolume(path=path), allow_loss=allow_loss, instant=True)


async def paused_restore(admin: Administrator, contents: str = "abcd") -> tuple[BackupService, str, Task]:
    """Start to restore a new backup as /new, and make the store unreachable before any data is copied."""
    service = await BackupService.start(admin)
    await admin.create("/v", contents)
    backup = await service.back_up("/v")
    begin_at_mds = admin.mds.restores.Begin

    async def begin_and_cut_off(request: object) -> object:
        service.store.away = True
        return await begin_at_mds(request)

    admin.mds.restores.Begin = begin_and_cut_off
    task = await begin(service, backup)
    admin.mds.restores.Begin = begin_at_mds
    return service, backup, task


async def describe(admin: Administrator) -> mds_pb2.Volume:
    return (await admin.call(admin.mds.namespace.GetVolume, mds_pb2.GetVolumeRequest(volume=NEW))).volume


def read_in_batch(volume: BlockVolume, offset: int) -> asyncio.Future[object]:
    result = asyncio.get_running_loop().create_future()
    assert volume.start_read(offset, BLOCK_SIZE, lambda data, error: result.set_result(error or bytes(data)))
    return result


@simulated
async def test_only_reads_of_unrestored_data_wait_for_the_store(admin: Administrator) -> None:
    service, backup, task = await paused_restore(admin)
    volume = await admin.open("/new")
    await volume.write(0, b"w" * BLOCK_SIZE)
    await volume.discard(GiB, BLOCK_SIZE)
    written = read_in_batch(volume, 0)
    unrestored = read_in_batch(volume, BLOCK_SIZE)
    volume.submit()
    assert await written == b"w" * BLOCK_SIZE
    await asyncio.sleep(12)
    assert not unrestored.done() and "the store does not serve" in volume.stall_reason()
    assert "the store does not serve" in (await describe(admin)).restore.problem
    assert (await begin_again(service, task)).id == task.id

    with pytest.raises(FailedPrecondition, match="no longer be cancelled"):
        await service.manager.cancel(task.id)
    await admin.call(admin.mds.namespace.ExtendVolume, mds_pb2.ExtendVolumeRequest(volume=NEW, size=3 * GiB))
    await volume.refresh()
    assert bytes(await volume.read(2 * GiB, BLOCK_SIZE)) == bytes(BLOCK_SIZE)

    service.store.away = False
    with pytest.raises(InUse):
        await service.manager.delete_backup(backup)
    assert await unrestored == b"b" * BLOCK_SIZE
    await volume.close()
    await service.finish(task.id)
    assert not (await describe(admin)).HasField("restore")
    await service.delete(backup)
    await service.restore(await service.back_up("/new"), "/again")
    await admin.expect({"/new": "wbc.", "/again": "wbc."})
    await admin.check_nothing_leaks()


async def snapshot_during_restore(admin: Administrator) -> None:
    service, _, task = await paused_restore(admin)
    await admin.write("/new", "w...")
    await admin.snapshot("/new@first")
    await admin.write("/new", ".x..")
    await admin.clone("/new", "/clone")
    await admin.write("/clone", "..y.")
    await admin.call(admin.mds.snapshots.Flatten, mds_pb2.VolumeRef(path="/clone"))
    await admin.snapshot("/new@second")
    await admin.rollback("/new@first")
    await admin.write("/new", "...z")
    await asyncio.sleep(10)
    # The restore must find the chunks to fill although the volume has others now.
    await service.runner.redirect(task.id)
    service.store.away = False
    expected = {"/clone": "wxyd", "/new@first": "wbcd", "/new@second": "wxcd", "/new": "wbcz"}
    await admin.expect(expected)
    await service.finish(task.id)
    await admin.settle()
    await admin.expect(expected)
    await admin.check_nothing_leaks()


@pytest.mark.parametrize("encrypted", [False, True])
def test_snapshots_clones_and_rollbacks_get_the_data_that_arrives_after_them(encrypted: bool) -> None:
    run_scenario(snapshot_during_restore, encrypted=encrypted)


@simulated
async def test_backup_and_clone_fetch_what_they_need_of_an_unfinished_restore(admin: Administrator) -> None:
    service = await BackupService.start(admin)
    await admin.create("/v", "abc.")
    backup = await service.back_up("/v")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BackgroundCopy, "copy_all", lambda *_: asyncio.Event().wait())
        await begin(service, backup)
        # Every block that is still in the backup must be read, which takes long to simulate.
        volume = await admin.open("/new")
        await volume.discard(PIECE_BYTES, CHUNK_SIZE - PIECE_BYTES)
        await volume.discard(CHUNK_SIZE + PIECE_BYTES, GiB - CHUNK_SIZE - PIECE_BYTES)
        await volume.close()
        await admin.write("/new", "w..z")
        assert (await admin.clone("/new", "/copy")).restore.backup == backup
        clone = await admin.open("/copy")
        assert bytes(await clone.read(BLOCK_SIZE, BLOCK_SIZE)) == b"b" * BLOCK_SIZE
        second = await service.back_up("/new")
    await service.restore(second, "/again")
    await admin.expect({"/again": "wbcz"})


async def merge_during_restore(admin: Administrator) -> None:
    service, _, task = await paused_restore(admin)
    await admin.snapshot("/new@brief")
    await admin.write("/new", "w...")
    volume = await admin.open("/new")
    await volume.discard(GiB, BLOCK_SIZE)
    await volume.close()
    await admin.delete("/new@brief")
    await admin.until("the layers are merged", lambda: not admin.count_layers())
    await asyncio.sleep(3)
    await crash_all_chunkservers(admin)
    service.store.away = False
    await service.finish(task.id)
    await admin.expect({"/new": "wbc."})


def test_changes_outlast_the_deletion_of_a_snapshot_during_the_restore() -> None:
    run_scenario(merge_during_restore)


@simulated
async def test_restore_continues_for_the_snapshot_of_a_purged_volume(admin: Administrator) -> None:
    service, backup, task = await paused_restore(admin)
    await admin.write("/new", "w...")
    await admin.snapshot("/new@kept")
    await admin.delete("/new", keep_snapshots=True)
    await admin.settle()
    service.store.away = False
    await admin.expect({"/new@kept": "wbcd"})
    await service.finish(task.id)
    await service.delete(backup)
    await admin.expect({"/new@kept": "wbcd"})
    await admin.check_nothing_leaks()


async def begin_again(service: BackupService, task: Task) -> Task:
    service.store.away = False
    try:
        return await begin(service, task.source.id)
    finally:
        service.store.away = True


@simulated
async def test_reads_are_served_before_the_background_copy(admin: Administrator) -> None:
    service = await BackupService.start(admin)
    await admin.create("/v", "abcd")
    backup = await service.back_up("/v")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BackgroundCopy, "copy_all", lambda *_: asyncio.Event().wait())
        await begin(service, backup)
        await admin.expect({"/new": "abcd"})
        volume = await admin.open("/new")
        await volume.write(CHUNK_SIZE + PIECE_BYTES - 1, b"xy")
        expected = b"c" * BLOCK_SIZE + bytes(PIECE_BYTES - BLOCK_SIZE - 1) + b"xy" + bytes(3 * PIECE_BYTES - 1)
        assert bytes(await volume.read(CHUNK_SIZE, 4 * PIECE_BYTES)) == expected


@simulated
async def test_csi_driver_returns_a_volume_before_its_data_is_copied(admin: Administrator) -> None:
    service = await BackupService.start(admin)
    backend = BlockBackend(admin.mds, "driver")
    api = BackupsService(lambda: service.manager, tls=False)
    backend.backups.rpc = SimpleNamespace(
        Get=partial(api.Get, context=None), Restore=partial(api.Restore, context=None)
    )
    await admin.create("/v", "abcd")
    backup = await service.back_up("/v", name := "snapshot-0b7c1a52-6f0e-4c0b-9d55-3f1f6f1c2a77")
    service.manager.context.repository.known.invalidate_all()
    assert [each.id for each in await service.manager.catalog.list_backups(name=name)] == [backup]
    content = csi.VolumeContentSource(snapshot={"snapshot_id": BACKUP_BY_UUID + backup})
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BackgroundCopy, "copy_all", lambda *_: asyncio.Event().wait())
        first, repeated = [
            await VolumeSources(backend).create(content, mds_pb2.CreateVolumeRequest(path="/new"), csi.CapacityRange())
            for _ in range(2)
        ]
        assert first.restore.task and (first.id, first.size) == (repeated.id, 2 * GiB)
        await admin.expect({"/new": "abcd"})


@simulated
async def test_damage_fails_only_its_own_range_until_the_loss_is_accepted(admin: Administrator) -> None:
    service = await BackupService.start(admin)
    await admin.create("/v", "ab.d")
    await service.back_up("/v", "first")
    before = service.names("pack")
    await admin.write("/v", "..c.")
    backup = await service.back_up("/v")
    (victim,) = set(service.names("pack")) - set(before)
    service.store.objects[victim] = bytes(len(service.store.objects[victim]))
    task = await begin(service, backup)
    volume = await admin.open("/new")
    with pytest.raises(Corruption, match=victim):
        await volume.read(CHUNK_SIZE, BLOCK_SIZE)
    assert bytes(await volume.read(GiB, BLOCK_SIZE)) == b"d" * BLOCK_SIZE
    await volume.write(CHUNK_SIZE + PIECE_BYTES - BLOCK_SIZE, b"w" * BLOCK_SIZE)
    across = await volume.read(CHUNK_SIZE + PIECE_BYTES - BLOCK_SIZE, 2 * BLOCK_SIZE)
    assert bytes(across) == b"w" * BLOCK_SIZE + bytes(BLOCK_SIZE)
    await admin.until("the task waits", lambda: service.runner.get_error(service.runner.get(task.id)))
    assert "--partial" in service.runner.get_error(service.runner.get(task.id)).todo
    with pytest.raises(Corruption, match=victim):
        await volume.read(CHUNK_SIZE, BLOCK_SIZE)
    with pytest.raises(Corruption, match=victim):
        await begin(service, backup, "/refused")

    assert (await begin(service, backup, allow_loss=True)).id == task.id
    lost = f"bytes {CHUNK_SIZE} to {CHUNK_SIZE + PIECE_BYTES - 1}: /store/{victim}"
    assert (await service.finish(task.id)).problems == (lost,)
    assert bytes(await volume.read(CHUNK_SIZE + PIECE_BYTES - BLOCK_SIZE, BLOCK_SIZE)) == b"w" * BLOCK_SIZE
    await admin.expect({"/new": "ab.d"})


@simulated
async def test_damaged_restore_reaches_the_progress_at_which_a_replication_takes_it(admin: Administrator) -> None:
    service, _, task = await paused_restore(admin)
    service.store.objects |= {name: bytes(len(service.store.objects[name])) for name in service.names("pack")}
    # The background copy then finds nothing to do in the last segment.
    volume = await admin.open("/new")
    await volume.discard(GiB, GiB)
    await volume.close()
    await service.runner.redirect(task.id)
    service.store.away = False
    await admin.until("the copy ends", lambda: "damaged" in str(service.runner.get_error(service.runner.get(task.id))))
    await asyncio.sleep(instant_restore.REPORT_SECONDS + 1)
    assert (await describe(admin)).restore.percent == 99


@simulated
async def test_damage_is_reported_at_once_and_until_it_is_repaired(admin: Administrator) -> None:
    service = await BackupService.start(admin)
    await admin.create("/v", "abcd")
    backup = await service.back_up("/v")
    objects = service.store.objects
    intact = {name: objects[name] for name in service.names("pack")}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BackgroundCopy, "copy_all", lambda *_: asyncio.Event().wait())
        await begin(service, backup)
        objects |= {name: bytes(len(data)) for name, data in intact.items()}
        volume = await admin.open("/new")
        with pytest.raises(Corruption):
            await volume.read(0, BLOCK_SIZE)
        await asyncio.sleep(instant_restore.REPORT_SECONDS + 1)
        assert "damaged" in (await describe(admin)).restore.problem
        objects |= intact
        assert bytes(await volume.read(0, BLOCK_SIZE)) == b"a" * BLOCK_SIZE
        await asyncio.sleep(instant_restore.REPORT_SECONDS + 1)
        assert not (await describe(admin)).restore.problem


@simulated
async def test_restore_continues_in_the_trash_and_ends_with_a_purge(admin: Administrator) -> None:
    service, backup, task = await paused_restore(admin)
    await admin.call(admin.mds.namespace.DeleteVolume, mds_pb2.DeleteVolumeRequest(volume=NEW))
    service.store.away = False
    await service.finish(task.id)
    request = mds_pb2.RecoverVolumeRequest(volume=mds_pb2.VolumeRef(id=task.volume_id))
    await admin.call(admin.mds.namespace.RecoverVolume, request)
    await admin.expect({"/new": "abcd"})

    await admin.delete("/new")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BackgroundCopy, "copy_all", lambda *_: asyncio.Event().wait())
        purged = await begin(service, backup)
        await admin.write("/new", "w..w")
        await admin.delete("/new")
        assert (await begin(service, backup)).id != purged.id
        assert (await service.finish(purged.id, check=False)).error.code == Cancelled.code
        await admin.check_nothing_leaks()
    replicas = [copyset for each in admin.world.chunkservers for copyset in each.server.copysets.by_group.values()]
    assert not any(each.allocations.unrestored for each in replicas)


@simulated
async def test_restore_continues_after_the_metadata_and_its_task_are_lost(admin: Administrator) -> None:
    metadata = admin.back_up_metadata()
    service, _, task = await paused_restore(admin)
    await admin.write("/new", "w...")
    await service.runner.redirect(task.id, step="ended")
    await service.manager.context.table.remove(task.id)
    await admin.restore_metadata(metadata)
    service.store.away = False
    await admin.expect({"/new": "wbcd"})
    await service.finish(task.id)
    await admin.snapshot("/new@done")
    await admin.expect({"/new@done": "wbcd"})


async def write_first_block(admin: Administrator) -> str:
    await admin.write("/new", "w...")
    return "wb.."


async def discard_first_block(admin: Administrator) -> str:
    """Discard the first block of /new, which changes its segment but leaves it as empty as a failed allocation."""
    volume = await admin.open("/new")
    await volume.discard(0, BLOCK_SIZE)
    await volume.close()
    return ".b.."


async def replace_first_segment(admin: Administrator) -> str:
    """Roll /new back, flatten it and delete its snapshot, so that nothing uses its first segment any more."""
    await admin.snapshot("/new@s")
    await admin.rollback("/new@s")
    # After this discard, the flattening needs nothing from the backup.
    volume = await admin.open("/new")
    await volume.discard(0, GiB)
    await volume.close()
    await admin.write("/new", "xy..")
    await admin.flatten("/new")
    await admin.delete("/new@s")
    await admin.settle()
    return "xy.."


@pytest.mark.parametrize("change", [write_first_block, discard_first_block, replace_first_segment])
def test_restore_ignores_a_failed_allocation_that_reached_a_lost_copyset(
    change: Callable[[Administrator], Awaitable[str]],
) -> None:
    async def scenario(admin: Administrator) -> None:
        with failed_allocation(admin, unrestored=True) as lost:
            service, _, task = await paused_restore(admin, "ab..")
            contents = await change(admin)
        with destroyed(lost):
            await admin.restore_metadata(admin.back_up_metadata())
            assert not (await describe(admin)).has_lost_data
            # A new instance of the service does not know the segment yet.
            await service.runner.redirect(task.id)
            service.store.away = False
            await admin.expect({"/new": contents})
            await service.finish(task.id)

    run_scenario(scenario)


@simulated
async def test_restore_ends_again_without_its_backup_if_its_end_is_lost_with_etcd(admin: Administrator) -> None:
    metadata = admin.back_up_metadata()
    service, backup, task = await paused_restore(admin)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(FactRecorder, "_catch_up", lambda *_: asyncio.sleep(0))
        writer = await admin.open("/new")
        service.store.away = False
        await service.finish(task.id)
        await writer.write(0, b"w" * BLOCK_SIZE)
        await service.delete(backup)
        await admin.restore_metadata(metadata)
    assert (await describe(admin)).HasField("restore")
    await writer.close()
    await admin.expect({"/new": "wbcd"})
    await service.manager.instant_restores.resume()
    await service.finish(task.id)
    await admin.snapshot("/new@done")
    await admin.expect({"/new@done": "wbcd"})


@simulated
async def test_late_requests_of_a_deposed_instance_change_nothing(admin: Administrator) -> None:
    service, _, task = await paused_restore(admin)
    late = PieceRestorer(service.runner.get_run(task.id))

    async def repeat_everything() -> None:
        for offset in OFFSETS:
            await late.restore([offset // PIECE_BYTES])

    await admin.write("/new", "w...")
    service.store.away = False
    await repeat_everything()
    await service.finish(task.id)
    await admin.snapshot("/new@s")
    await admin.write("/new", ".x.x")
    await repeat_everything()
    await admin.expect({"/new": "wxcx", "/new@s": "wbcd"})
    await admin.rollback("/new@s")
    await repeat_everything()
    await admin.expect({"/new": "wbcd"})
    await admin.delete_everything()
    with pytest.raises(CurveError):
        await repeat_everything()
    await admin.check_nothing_leaks()
    await late.close()


@simulated
async def test_one_garbled_reply_for_the_index_fails_no_read(admin: Administrator) -> None:
    service, backup, _ = await paused_restore(admin)
    del service.store.objects[service.names("restore")[0]]
    get = service.store.get
    garbled = []

    async def garble_once(name: str, offset: int, length: int) -> bytes:
        data = bytes(await get(name, offset, length))
        if name == f"index/{backup}" and not garbled:
            garbled.append(name)
            return data[:-1]
        return data

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(service.store, "get", garble_once)
        patch.setattr(BackgroundCopy, "copy_all", lambda *_: asyncio.Event().wait())
        await service.runner.redirect((await describe(admin)).restore.task)
        service.store.away = False
        volume = await admin.open("/new")
        assert bytes(await volume.read(0, BLOCK_SIZE)) == b"a" * BLOCK_SIZE and garbled


@simulated
async def test_repeated_first_step_finds_its_volume_in_the_trash(admin: Administrator) -> None:
    service, _, task = await paused_restore(admin)
    await admin.call(admin.mds.namespace.DeleteVolume, mds_pb2.DeleteVolumeRequest(volume=NEW))
    # This is what the next instance finds if the service crashes before it has recorded the volume.
    await service.runner.redirect(task.id, step="create", volume_id=0)
    service.store.away = False
    assert (await service.finish(task.id)).volume_id == task.volume_id
    assert not any(each.name == "new" or each.pending_restore for each in admin.tables.entries.values())


async def lose_index(is_deleted: bool, admin: Administrator) -> None:
    service, backup, task = await paused_restore(admin)
    await admin.write("/new", "w...")
    await service.runner.redirect(task.id, partial=True)
    for name in (f"index/{backup}", *service.names("restore")):
        service.store.objects[name] = bytes(100)
        if is_deleted:
            del service.store.objects[name]
    service.store.away = False
    await asyncio.sleep(120)
    # The loss that was accepted earlier was not that of the whole backup.
    assert f"{backup} /new --partial" in (await describe(admin)).restore.problem
    assert (await begin(service, backup, allow_loss=True)).id == task.id
    assert f"/store/index/{backup}" in (await service.finish(task.id)).problems[0]
    await admin.snapshot("/new@saved")
    await admin.expect({"/new@saved": "w..."})


@pytest.mark.parametrize("is_deleted", [True, False])
def test_volume_keeps_its_writes_if_the_whole_backup_is_lost(is_deleted: bool) -> None:
    run_scenario(partial(lose_index, is_deleted))


@simulated
async def test_volume_that_cannot_be_written_holds_up_no_reads_of_another(admin: Administrator) -> None:
    service = await BackupService.start(admin)
    await admin.create("/v", "abcd")
    backup = await service.back_up("/v")
    fill = RestoreWriter._fill

    async def fill_unless_full(writer: RestoreWriter, *arguments: Any) -> None:
        await (asyncio.Event().wait() if writer.where == f"volume {stuck.volume_id}" else fill(writer, *arguments))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BackgroundCopy, "copy_all", lambda *_: asyncio.Event().wait())
        patch.setattr(RestoreWriter, "_fill", fill_unless_full)
        stuck = await begin(service, backup, "/stuck")
        _ = await begin(service, backup)
        await asyncio.sleep(1)
        reads = [
            service.manager.instant_restores.fetch(stuck.id, 2 * number * PIECE_BYTES, BLOCK_SIZE)
            for number in range(100)
        ]
        assert all(await asyncio.gather(*reads))
        await asyncio.wait_for(admin.expect({"/new": "abcd"}), 5)


@simulated
async def test_no_piece_is_downloaded_twice(admin: Administrator) -> None:
    service = await BackupService.start(admin)
    downloads = []
    read = BackupReader.read_pieces
    await admin.create("/v", "abcd")
    backup = await service.back_up("/v")
    may_copy = asyncio.Event()

    async def count(reader: BackupReader, page: Page, pieces: list[Piece]) -> object:
        downloads.extend(each.number for each in pieces)
        return await read(reader, page, pieces)

    async def advance_later(*_: object) -> None:
        await may_copy.wait()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BackupReader, "read_pieces", count)
        patch.setattr(BackgroundCopy, "_advance_to", advance_later)
        task = await begin(service, backup)
        await admin.until("the copy has begun", lambda: downloads)
        for _ in range(2):
            assert await service.manager.instant_restores.fetch(task.id, CHUNK_SIZE, BLOCK_SIZE) == ""
        may_copy.set()
        await service.finish(task.id)
    assert sorted(downloads) == sorted(set(downloads))
    await admin.expect({"/new": "abcd"})


@simulated
async def test_background_copy_gives_way_also_when_downloads_are_slow(admin: Administrator) -> None:
    service = await BackupService.start(admin)
    copied = []
    await admin.create("/v", "abcd")
    backup = await service.back_up("/v")

    async def restore_slowly(_: object, numbers: list[int], *, is_background: bool = False) -> dict[int, Corruption]:
        await asyncio.sleep(1.9)
        copied.append(is_background)
        return {}

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(PieceRestorer, "restore", restore_slowly)
        task = await begin(service, backup)
        await admin.until("the copy has begun", lambda: copied)
        for number in range(12):
            assert (
                await service.manager.instant_restores.fetch(task.id, GiB + 2 * number * PIECE_BYTES, BLOCK_SIZE) == ""
            )
    assert 3 <= sum(copied) <= 5


@simulated
async def test_restores_share_one_limit_on_the_pages_in_memory(admin: Administrator) -> None:
    service = await BackupService.start(admin)
    await admin.create("/v", "abcd")
    backup = await service.back_up("/v")
    pages = PageCache(1)
    service.manager.context.pages = pages
    for task in [await begin(service, backup, path) for path in ("/new", "/other")]:
        await service.finish(task.id)
    assert len(pages._pieces) == 1
    await admin.expect({"/new": "abcd", "/other": "abcd"})


@simulated
async def test_node_can_fetch_only_for_its_own_volume(admin: Administrator) -> None:
    _, _, task = await paused_restore(admin)
    await admin.call(
        admin.mds.namespace.AttachVolume,
        mds_pb2.AttachVolumeRequest(volume=NEW, holder=holder_messages.for_node("owner")),
    )
    request = backups_pb2.FetchRequest(volume_id=task.volume_id, length=BLOCK_SIZE)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(restore_service, "calling_node", lambda: "owner")
        assert (await admin.mds.restores.Fetch(request)).waiting_for
        patch.setattr(restore_service, "calling_node", lambda: "intruder")
        with pytest.raises(Fenced):
            await admin.mds.restores.Fetch(request)


@simulated
async def test_lazy_clone_of_a_backup_is_usable_at_once(admin: Administrator) -> None:
    service = await BackupService.start(admin)
    await admin.create("/v", "abcd")
    backup = await service.back_up("/v")

    async def get_status() -> tuple[int, bool, int]:
        (row,) = (await service.rest("root", "GetCloneTasks", UUID=task))["TaskInfos"]
        return (
            row["TaskStatus"],
            row["IsLazy"],
            (await service.rest("root", "GetCloneRefStatus", Source=backup))["RefStatus"],
        )

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BackgroundCopy, "copy_all", lambda *_: asyncio.Event().wait())
        task = (await service.rest("root", "Clone", Source=backup, Destination="/new", Lazy="true"))["UUID"]
        await admin.write("/new", "w...")
        await admin.expect({"/new": "wbcd"})
        assert await get_status() == (7, True, 1)
        assert (await service.rest("root", "DeleteSnapshot", UUID=backup))["Code"] == "-16"
        assert (await service.rest("root", "CleanCloneTask", UUID=task))["Code"] == "-17"
    assert (await service.rest("root", "Flatten", UUID=task))["Code"] == "0"
    await service.finish(task)
    assert await get_status() == (0, True, 0)
    await service.delete(backup)
    await admin.expect({"/new": "wbcd"})


@pytest.mark.slow
@simulated
async def test_claim_gets_events_for_progress_stall_and_end(admin: Administrator) -> None:
    service, _, task = await paused_restore(admin)
    cluster_id = await service.manager.context.get_cluster_id()
    events = []
    claim = {"namespace": "shop", "name": "data", "uid": "1"}
    source = {"driver": "driver", "volumeHandle": str(volume_id.create(cluster_id, "default", task.volume_id))}

    async def list_all(kind: type[PersistentVolume], *, strict: bool) -> list[PersistentVolume]:
        return [from_manifest(kind, {"spec": {"csi": source, "claimRef": claim}, "status": {"phase": "Bound"}})]

    async def create(kind: type[Event], event: Manifest) -> None:
        assert kind is Event and event["metadata"]["namespace"] == "shop"
        assert event["involvedObject"] == {"apiVersion": "v1", "kind": "PersistentVolumeClaim", **claim}
        events.append(f"{event['type']} {event['reason']}: {event['message']}")

    objects = KubeObjects(
        SimpleNamespace(list_all=list_all, create=create), {"block": "driver"}, admin.connection.clock
    )
    reporter = RestoreEvents(admin.connection, objects, "driver")

    async def expect_after(seconds: float, pattern: str) -> None:
        await asyncio.sleep(seconds)
        await reporter.reconcile()
        assert re.match(pattern, events.pop()) and not events

    await expect_after(10, "Warning CurveRestoreStalled: .* the store does not serve")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BackgroundCopy, "copy_all", lambda *_: asyncio.Event().wait())
        await service.runner.redirect(task.id, done_bytes=task.total_bytes // 2)
        await expect_after(SILENCE_SECONDS + 5, "Normal CurveRestoring: .* 50% ")
    await service.runner.redirect(task.id, step="ended")
    await expect_after(SILENCE_SECONDS + 5, "Warning CurveRestoreStalled: .* service is not working")
    service.store.away = False
    await service.manager.instant_restores.resume()
    await expect_after(10, "Normal CurveRestored")
    await reporter.reconcile()
    assert not events


async def crash_all_chunkservers(admin: Administrator) -> None:
    """Cut the power after a checkpoint, so that the replay of the log does not rebuild the copysets' tables."""
    await admin.until(
        "all chunkservers run", lambda: all(each.process.alive and each.server for each in admin.world.chunkservers)
    )
    for each in admin.world.chunkservers:
        for copyset in each.server.copysets.by_group.values():
            each.process.loop.call_soon(each.process.loop.create_task, copyset.checkpoint())
    await asyncio.sleep(1)
    for each in admin.world.chunkservers:
        admin.crash(each.process)


async def restart_from_checkpoints(admin: Administrator) -> None:
    service, _, task = await paused_restore(admin)
    await admin.write("/new", "w..w")
    await crash_all_chunkservers(admin)
    service.store.away = False
    await admin.expect({"/new": "wbcw"})
    await service.finish(task.id)
    await admin.expect({"/new": "wbcw"})


def test_checkpoints_keep_the_unrestored_blocks() -> None:
    run_scenario(restart_from_checkpoints)


@simulated
async def test_token_of_a_node_cannot_fill_blocks(admin: Administrator) -> None:
    _, _, task = await paused_restore(admin)
    volume = await admin.open("/new")
    writer = RestoreWriter(admin.connection, task.volume_id, 10)
    assert all(await writer.list_unrestored(0))
    writer.token = volume._session.token
    # The writer would otherwise get its own token back after the refusal.
    writer.renew_or_reopen = AsyncMock()
    with pytest.raises(PermissionDenied):
        await writer.fill_zeros(0, BLOCK_SIZE)


async def use_during_crashes(seed: int, admin: Administrator) -> None:
    """Write, discard and read at random while machines crash, the volume moves and the store fails."""
    rng = random.Random(seed)
    world = admin.world
    machine = ServiceMachine(admin)
    machine.process.start()
    places = [start + step * BLOCK_SIZE for start in (*OFFSETS[2:], 0, 40 * CHUNK_SIZE) for step in (0, 1, 64, 65, 200)]
    model = {place: bytes([1 + number]) * BLOCK_SIZE for number, place in enumerate(places)}
    await admin.create("/v", "....")
    volume = await admin.open("/v")
    for place, data in model.items():
        await volume.write(place, data)
    await volume.close()

    async def back_up_and_restore(service: BackupService) -> None:
        await begin(service, await service.back_up("/v"))
        machine.store.flaky = 0.3
        machine.store.away = True

    machine.orders.append(back_up_and_restore)
    await admin.until("the volume exists", lambda: machine.results)

    async def move_to(node: int) -> BlockVolume:
        request = mds_pb2.AttachVolumeRequest(volume=NEW, holder=holder_messages.for_node(f"node{node}"), force=True)
        epoch = (await admin.call(admin.mds.namespace.AttachVolume, request)).epoch
        return await BlockVolume.open(admin.connection, path="/new", epoch=epoch)

    async def check(place: int) -> None:
        assert bytes(await volume.read(place, BLOCK_SIZE)) == model[place], f"offset {place} has the wrong data"

    volume = await move_to(0)
    victims = ["mds", "cs1", "cs2", "cs3", "service", "node"]
    rng.shuffle(victims)
    for number, victim in enumerate(victims, 1):
        await admin.until("all daemons run", lambda: all(each.alive for each in [*world.daemons(), machine.process]))
        # The store is mostly unreachable, so that the restore lasts through all rounds.
        machine.store.away = number % 2 == 1
        if victim == "service":
            admin.crash(machine.process)
        elif victim == "node":
            old = volume
            volume = await move_to(number)
            with suppress(CurveError):
                await old.close(grace=0)
        else:
            await admin.crash_during_request(victim)
        first, second, third, fourth = rng.sample(places, 4)
        model |= {first: rng.randbytes(BLOCK_SIZE), second: rng.randbytes(BLOCK_SIZE), third: bytes(BLOCK_SIZE)}
        await volume.write(first, model[first])
        batched = asyncio.get_running_loop().create_future()
        if volume.start_write(second, model[second], lambda _, error, done=batched: done.set_result(error)):
            volume.submit()
            assert await batched is None
        else:
            await volume.write(second, model[second])
        await volume.discard(third, BLOCK_SIZE)
        if not machine.store.away:
            await check(fourth)
    machine.store.flaky = 0.0
    await admin.until("the restore ends", lambda: not any(e.pending_restore for e in admin.tables.entries.values()))
    # Every replica must have the result on its disk.
    machine.store.away = True
    await crash_all_chunkservers(admin)
    for place in places:
        await check(place)


@pytest.mark.slow
def test_no_crash_loses_a_write_or_a_discard() -> None:
    for seed in range(3):
        run_scenario(partial(use_during_crashes, seed))


async def change_history_during_restore(seed: int, admin: Administrator) -> None:
    """Write, take and delete snapshots, clone and roll back at random, while single pieces arrive from the backup."""
    rng = random.Random(seed)
    service, _, task = await paused_restore(admin)
    await service.runner.redirect(task.id, step="ended")
    service.store.away = False
    restorer = PieceRestorer(TaskRun(service.manager.context, task))
    model = {"/new": "abcd"}
    for step in range(25):
        volume = rng.choice([name for name in model if "@" not in name])
        snapshot = rng.choice([name for name in model if "@" in name] or [""])
        operation = rng.choice(["write", "write", "discard", "snapshot", "snapshot", "fill", "pause", "crash"])
        if snapshot and rng.random() < 0.4:
            operation = rng.choice(["delete", "delete", "clone", "rollback"])
        position = rng.randrange(len(OFFSETS))
        match operation:
            case "write" | "discard":
                character = chr(ord("A") + step) if operation == "write" else "."
                device = await admin.open(volume)
                if operation == "write":
                    await device.write(OFFSETS[position], character.encode() * BLOCK_SIZE)
                else:
                    await device.discard(OFFSETS[position], BLOCK_SIZE)
                await device.close()
                model[volume] = model[volume][:position] + character + model[volume][position + 1 :]
            case "snapshot":
                await admin.snapshot(f"{volume}@{step}")
                model[f"{volume}@{step}"] = model[volume]
            case "delete":
                await admin.delete(snapshot)
                del model[snapshot]
            case "clone":
                await admin.clone(snapshot, f"/c{step}")
                model[f"/c{step}"] = model[snapshot]
                if rng.random() < 0.5:
                    await admin.call(admin.mds.snapshots.Flatten, mds_pb2.VolumeRef(path=f"/c{step}"))
            case "rollback":
                await admin.rollback(snapshot)
                model[snapshot.partition("@")[0]] = model[snapshot]
            case "fill":
                await restorer.restore([OFFSETS[position] // PIECE_BYTES])
            case "pause":
                await asyncio.sleep(3)
            case "crash":
                await crash_all_chunkservers(admin)
                await asyncio.sleep(8)
    await restorer.close()
    await service.manager.instant_restores.resume()
    await service.finish(task.id)
    await admin.expect(model)
    await admin.settle()
    await admin.expect(model)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(16))
def test_random_history_during_a_restore_keeps_every_view(seed: int) -> None:
    # With odd seeds, the data from the backup bypasses the WAL where it can.
    run_scenario(partial(change_history_during_restore, seed), min_external_bytes=BLOCK_SIZE if seed % 2 else MiB)


CHECKS = {
    "crashes": test_no_crash_loses_a_write_or_a_discard,
    "snapshots": partial(run_scenario, snapshot_during_restore),
    "merges": test_changes_outlast_the_deletion_of_a_snapshot_during_the_restore,
    "checkpoints": test_checkpoints_keep_the_unrestored_blocks,
}
