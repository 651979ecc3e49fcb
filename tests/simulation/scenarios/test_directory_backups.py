"""Test backups of quota directories with the real snapshotclone tasks, MDS, metaservers and maintenance worker."""

import asyncio
import hashlib
import itertools
import stat
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from curve_storage.aio.tasks import TaskSet
from curve_storage.client.copyset_client import CopysetClient
from curve_storage.client.token_bucket import TokenBucket
from curve_storage.coordination.fenced_store import FencedStore
from curve_storage.errors import (
    AlreadyExists,
    Corruption,
    InvalidArgument,
    NotFound,
    OutOfRange,
    ResourceExhausted,
    Unavailable,
)
from curve_storage.fs.admin import lifecycle, quotas
from curve_storage.fs.protocol.model import Slice, SliceObjects
from curve_storage.fs.protocol.requests.quotas import SetQuota
from curve_storage.fs.protocol.snapshots import TreeInode, TreeLink, TreeSlice
from curve_storage.model.snapshot_space import TASK_LABEL
from curve_storage.snapshotclone.state.tasks import TargetVolume, Task
from curve_storage.snapshotclone.steps import packs as pack_writing
from curve_storage.snapshotclone.steps import task_run
from curve_storage.snapshotclone.store import backup_stream, directory_packer, directory_unpacker, format, page_grouper
from curve_storage.snapshotclone.store.directory_format import Extent, ItemEncoder
from curve_storage.snapshotclone.tasks.supervisor import Supervisor
from curve_storage.units import GiB
from tests.simulation.fs.backups import CLAIM, FilesAdministrator, run_scenario
from tests.simulation.fs.store import Store
from tests.simulation.fs.world import FILESYSTEM
from tests.simulation.runtime.loop import RUNNING

pytestmark = [pytest.mark.timeout(600), pytest.mark.slow]
TARGET = TargetVolume(path=f"{FILESYSTEM}/restored")


@pytest.fixture(autouse=True)
def _small_units(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a few small files need several pieces, packs, pages and checkpoints."""
    monkeypatch.setattr(directory_packer, "AVERAGE_PIECE_BYTES", 1)
    monkeypatch.setattr(directory_packer, "_METADATA_PIECE_BYTES", 100)
    monkeypatch.setattr(page_grouper, "_PAGE_WEIGHT", 12_000)
    monkeypatch.setattr(directory_unpacker, "ITEMS_PER_PAGE", 4)
    monkeypatch.setattr(backup_stream, "OBJECT_SIZE", 40_000)
    monkeypatch.setattr(pack_writing, "PACK_BYTES", 40_000)
    monkeypatch.setattr(task_run, "SAVE_INTERVAL_SECONDS", 0.0)


def simulated(scenario: Callable[[FilesAdministrator], Awaitable[None]]) -> Callable[[], None]:
    return lambda: run_scenario(scenario)


async def failure_of(admin: FilesAdministrator, starting: Awaitable[Task]) -> Task:
    task = await admin.service.finish((await starting).id, check=False)
    assert task.error is not None and task.error.code == Corruption.code, task
    return task


@pytest.mark.parametrize("operation", ["backup", "restore", "delete"])
def test_task_survives_a_crash_of_the_service_at_every_step(operation: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each request to etcd, a metaserver or a store is a step. The request of the client is repeated after a crash."""
    step = 0
    left = -1
    backup = ""
    is_interrupted = False
    victim = None

    def counted(method: Any) -> Any:
        async def call(*arguments: Any, **options: Any) -> Any:
            nonlocal left, is_interrupted
            if victim and RUNNING.process is victim.process and (left := left - 1) == -1:
                is_interrupted = True
                victim.world.scheduler.later(0, lambda: victim.crash(victim.process))
                await asyncio.sleep(60)
            return await method(*arguments, **options)

        return call

    for owner, name in ((CopysetClient, "call"), (FencedStore, "commit"), (Store, "_ask")):
        monkeypatch.setattr(owner, name, counted(getattr(owner, name)))

    async def scenario(admin: FilesAdministrator) -> None:
        nonlocal step, left, backup, is_interrupted, victim
        service = admin.service
        victim = admin
        while True:
            if not is_interrupted:
                if operation != "backup":
                    backup = await admin.back_up("one")
                left = step
            if operation == "backup":
                backup = await admin.back_up("one")
            elif operation == "restore":
                await service.restore(backup, TARGET.path)
            elif service.runner.get(backup).kind == "delete":
                await service.finish(backup)
            else:
                await service.delete(backup)
            left = -1
            if operation == "backup":
                await admin.check_backup(backup, admin.files)
                await service.delete(backup)
            if operation == "restore":
                assert await admin.read_files("restored") == admin.files
                await admin.remove("restored")
            else:
                await service.collect()
                assert not admin.bucket.objects and not await admin.snapshots()
            if not is_interrupted:
                break
            step = step + 1
            is_interrupted = False
        print(f"{operation}: {step} steps")
        assert step >= (5 if operation == "delete" else 10)
        await admin.check_nothing_leaks()

    run_scenario(scenario)


@simulated
async def test_incremental_backups_can_be_deleted_in_any_order(admin: FilesAdministrator) -> None:
    for order in itertools.permutations("abc"):
        made = {}
        for name in "abc":
            await admin.write_files(**{name: 40_000}, small=50)
            made[name] = await admin.back_up(name), admin.files
            uploaded = admin.service.runner.get(made[name][0]).source.uploaded_bytes
            assert uploaded // 40_000 == (3 if name == "a" else 1)
        for name in order:
            await admin.service.delete(made.pop(name)[0])
            await admin.service.collect()
            for backup, files in made.values():
                await admin.check_backup(backup, files)
        assert not admin.bucket.objects
    await admin.check_nothing_leaks()


@simulated
async def test_each_damaged_or_missing_object_is_named_and_not_restored_or_reused(admin: FilesAdministrator) -> None:
    backup = await admin.back_up("one")
    manager = admin.service.manager
    objects = admin.bucket.objects
    for name in admin.service.names("pack") + admin.service.names("list"):
        intact = objects[name]
        for damaged in ({name: intact[::-1]}, {}):
            del objects[name]
            objects.update(damaged)
            assert name in (await failure_of(admin, manager.verify(backup))).problems[0]
            if "/pack-" in name:
                assert name in (await failure_of(admin, manager.restore(backup, TARGET))).error.where
            else:
                await admin.check_backup(backup, admin.files)
        objects[name] = intact
    assert await admin.directories() == [CLAIM]
    second = admin.service.runner.get(await admin.back_up("two")).source
    assert second.uploaded_bytes == second.stored_bytes
    await admin.check_nothing_leaks()


@simulated
async def test_partial_restore_names_the_files_that_have_lost_data(admin: FilesAdministrator) -> None:
    backup = await admin.back_up("one")
    service = admin.service
    del admin.bucket.objects[victim := service.names("pack")[1]]
    task = await service.finish((await service.manager.restore(backup, TARGET, allow_loss=True)).id)
    assert task.problems == (f"b, bytes 0 to 39999: /store/{victim}",)
    assert await admin.read_files("restored") == admin.files | {b"b": bytes(40_000)}


@simulated
async def test_file_whose_objects_were_rewritten_uploads_only_what_has_changed(admin: FilesAdministrator) -> None:
    """Compaction and tiering store the same data under other names."""
    await admin.write_files(large=4 * format.PIECE_BYTES)
    await admin.back_up("one")
    await admin.write_files(large=admin.files[b"large"][:-1] + b"!", a=admin.files[b"a"])
    second = await admin.back_up("two")
    assert admin.service.runner.get(second).source.uploaded_bytes < 1.01 * format.PIECE_BYTES
    await admin.check_backup(second, admin.files)


@simulated
async def test_backup_waits_for_an_unreachable_store_and_names_a_lost_object(admin: FilesAdministrator) -> None:
    store = admin.world.store
    files = admin.files
    store.away = True
    await admin.until_waiting(backup := await admin.start_backup("one"))
    await admin.write_files(a=10)
    store.away = False
    await admin.service.finish(backup)
    victim = sorted(store.objects)[1]
    store.objects[victim], intact = b"damaged", store.objects[victim]
    # An incremental backup does not read unchanged objects.
    await admin.check_backup(await admin.back_up("two"), admin.files)
    # This deletes the hold that the restore has left.
    await admin.service.collect()
    before = set(admin.bucket.objects)
    failed = await admin.service.finish(await admin.start_backup("three", full=True), check=False)
    await admin.service.collect()
    assert victim in failed.error.where and set(admin.bucket.objects) == before and not await admin.snapshots()
    store.objects[victim] = intact
    await admin.check_backup(backup, files)


@simulated
async def test_tasks_keep_their_progress_while_the_bucket_is_unreachable(admin: FilesAdministrator) -> None:
    service = admin.service
    bucket = admin.bucket
    uploads = []
    await admin.write_files(d=40_000, e=40_000, f=40_000)

    def on_upload(process: Any) -> None:
        uploads.append(process)
        bucket.away |= len(uploads) == 3

    bucket.on_upload = admin.world.store.on_upload = on_upload
    await admin.until_waiting(backup := await admin.start_backup("one"))
    with pytest.raises(Unavailable):
        await service.manager.catalog.list_backups()
    bucket.away = False
    await service.finish(backup)
    assert len(service.names("pack")) <= 7 and len(service.names("list")) == 2

    uploads.clear()
    await admin.until_waiting(task := (await service.manager.restore(backup, TARGET)).id)
    await asyncio.sleep(150)
    assert await admin.directories() == [CLAIM]
    bucket.away = False
    await service.finish(task)
    # The restore stores its hold, and each of the six objects once.
    assert len(uploads) == 7 and await admin.read_files("restored") == admin.files


@simulated
async def test_cancelled_restore_leaves_nothing(admin: FilesAdministrator) -> None:
    backup = await admin.back_up("one")
    service = admin.service
    admin.world.store.on_upload = lambda _: setattr(admin.bucket, "away", True)
    await admin.until_waiting(task := (await service.manager.restore(backup, TARGET)).id)
    assert (await service.manager.cancel(task)).ended
    assert await admin.directories() == [CLAIM]
    await admin.check_nothing_leaks()


@simulated
async def test_restore_that_cannot_succeed_is_refused_before_it_starts(admin: FilesAdministrator) -> None:
    backup = await admin.back_up("one")
    service = admin.service
    used = await quotas.usage(admin.connection, FILESYSTEM, CLAIM)

    async def expect(error: type[Exception], **changes: Any) -> None:
        with pytest.raises(error):
            await service.manager.restore(backup, replace(TARGET, **changes))
        assert len(service.runner.list_tasks()) == 1

    await expect(OutOfRange, size=used.bytes - 1)
    await expect(OutOfRange, max_files=used.files - 1)
    await expect(AlreadyExists, path=f"{FILESYSTEM}/{CLAIM}")
    await expect(NotFound, path="unknown/restored")
    await expect(InvalidArgument, pool="fast")
    for path in ("/volume", FILESYSTEM, f"{FILESYSTEM}/", f"{FILESYSTEM}/..", f"{FILESYSTEM}/{CLAIM}/inside"):
        await expect(InvalidArgument, path=path)
    admin.world.store.headroom = 1000
    await expect(ResourceExhausted)
    admin.world.store.headroom = None
    await lifecycle.usage(admin.connection, FILESYSTEM, SetQuota(2 * used.bytes - 1, None))
    await expect(ResourceExhausted)

    await lifecycle.usage(admin.connection, FILESYSTEM, SetQuota(2 * used.bytes, None))
    exact = replace(TARGET, size=used.bytes, max_files=used.files)
    task = await service.finish((await service.manager.restore(backup, exact)).id)
    assert await service.manager.restore(backup, exact) == task
    restored = await quotas.usage(admin.connection, FILESYSTEM, "restored")
    assert restored == replace(used, max_bytes=used.bytes, max_files=used.files)


@simulated
async def test_forged_backup_creates_nothing_and_leaves_other_directories_alone(admin: FilesAdministrator) -> None:
    manager = admin.service.manager
    numbers = itertools.count()
    top = TreeInode(0, 0, b"", stat.S_IFDIR, 0, 0, 0, 0, 0, 4096)
    file = replace(top, index=1, name=b"f", mode=stat.S_IFREG, size=4)
    extent = Extent(1, 0, 4)

    async def forge(*items: Any, files: int = 2, used_bytes: int = 4) -> str:
        key = format.make_id(bytes(8), "elsewhere", next(numbers), 0)
        repository = manager.context.repository
        header = format.BackupHeader(
            id=key, name="forged", filesystem="x", files=files, used_bytes=used_bytes, key="k1"
        )
        index = format.Index(header, {bytes(12): bytes(32)})
        builder = format.PackBuilder(pack := format.DATA_PACK + bytes(16), index.cipher(pack))

        def add(data: bytes) -> format.Piece:
            return format.Piece(0, len(data), hashlib.sha256(data).digest(), (builder.add(format.compress(data)),), b"")

        encode = ItemEncoder().encode
        encoded = [each if isinstance(each, TreeSlice) else msgspec.Raw(encode(each)) for each in items]
        contents = {format.Content.FILE_METADATA: msgspec.msgpack.encode(encoded), format.Content.FILE_DATA: b"evil"}
        for content, data in contents.items():
            listing = add(format.encode_pieces(pieces := [add(data)]))
            index.pages.append(format.Page(content, 0, len(data), listing, format.uses_of(pieces)))
        index.packs[pack] = len(builder.data)
        await repository.write_pack(format.series_of(key), pack, builder.data)
        await repository.write_index(index, repository.sealer)
        return key

    await admin.check_backup(await forge(top, file, extent), {b"f": b"evil"})
    for backup in (
        await forge(top, file, extent, used_bytes=3),
        await forge(top, file, extent, files=1),
        await forge(top, file, extent, files=1 << 43),
        await forge(top, file, extent, extent),
        await forge(top, file, extent, TreeLink(-5, 0, b"stolen"), files=3),
        await forge(top, file, extent, TreeSlice(1, 3, Slice(0, 4, SliceObjects(1, 1, bytes(4))))),
    ):
        await failure_of(admin, manager.verify(backup))
        await failure_of(admin, manager.restore(backup, TARGET))
    for backup in (
        await forge(top, replace(file, name=b"../claim"), extent),
        await forge(top, file, extent, TreeLink(0, 0, b"loop"), files=3),
        await forge(top, file, extent, TreeLink(1, 0, b"f"), files=3),
        await forge(top, replace(file, mode=stat.S_IFDIR), extent),
    ):
        await failure_of(admin, manager.restore(backup, TARGET))
    assert (await admin.directories(), await admin.read_files(CLAIM)) == ([CLAIM], admin.files)
    await admin.check_nothing_leaks()


@simulated
async def test_backup_of_a_snapshot_outlives_the_directory_and_never_mixes_snapshots(admin: FilesAdministrator) -> None:
    await admin.take_snapshot("s")
    admin.bucket.full = True
    await admin.until_waiting(backup := await admin.start_backup("one", snapshot="s"))
    admin.bucket.away = True
    await admin.delete_snapshot("s")
    await admin.write_files(a=20_000)
    await admin.take_snapshot("s")
    admin.bucket.full = admin.bucket.away = False
    assert "replaced" in (await admin.service.finish(backup, check=False)).error.what
    await admin.remove(CLAIM)
    backup = await admin.back_up("one", snapshot="s")
    assert await admin.snapshots() == ["s"]
    await admin.delete_snapshot("s")
    await admin.check_nothing_leaks()
    await admin.check_backup(backup, admin.files)


@simulated
async def test_waiting_backup_gives_way_when_the_object_store_runs_short(admin: FilesAdministrator) -> None:
    store = admin.world.store
    tasks = TaskSet()
    tasks.spawn(Supervisor(admin.service.manager.context, admin.service.runner).run())
    admin.bucket.full = True
    store.headroom = 5 * GiB
    store.foreign_bytes = 5 * GiB
    await admin.until_waiting(backup := await admin.start_backup("one"))
    await asyncio.sleep(60)
    assert not admin.service.runner.get(backup).error
    store.headroom = GiB // 2
    assert "to free its snapshot" in (await admin.service.finish(backup, check=False)).error.what
    assert not await admin.snapshots()
    await tasks.cancel_and_wait()


@simulated
async def test_working_backup_gives_way_before_its_snapshot_gets_writes_refused(admin: FilesAdministrator) -> None:
    store = admin.world.store
    tasks = TaskSet()
    term = admin.service.manager.context
    await quotas.set_quota(admin.connection, FILESYSTEM, CLAIM, max_bytes=150_000)
    tasks.spawn(Supervisor(term, admin.service.runner).run())
    term.rate_limit = TokenBucket(1, admin.process.monotonic())
    backup = await admin.start_backup("one")

    async def is_stopped_at(used: float) -> bool:
        # The store can grow by an eighth of its headroom.
        store.foreign_bytes, store.headroom = int(used * 100 * GiB), int((1 - used) * 100 * GiB / 1.125)
        await asyncio.sleep(15)
        return admin.service.runner.get(backup).error is not None

    assert not await is_stopped_at(0.99), "the snapshot of an idle directory takes no space"
    assert not await is_stopped_at(0.5)
    await admin.write_files(small=100)
    assert not await is_stopped_at(0.9), "the directory stays within its size"
    assert not await is_stopped_at(0.8)
    await admin.write_files(a=40_000, b=40_000)
    assert not await is_stopped_at(0.8)
    assert await is_stopped_at(0.84)
    assert "to free its snapshot" in (await admin.service.finish(backup, check=False)).error.what
    assert not await admin.snapshots()
    await tasks.cancel_and_wait()


@simulated
async def test_only_temporary_snapshots_without_a_task_expire(admin: FilesAdministrator) -> None:
    await admin.take_snapshot("kept")
    await admin.take_snapshot("orphaned", {TASK_LABEL: "lost"})
    admin.bucket.full = True
    backup = await admin.start_backup("one")
    await admin.service.runner.expire(0)
    assert await admin.snapshots() == ["kept", f"snapshotclone-{backup}"]
