"""Test backups and restores across a rescue in which the survivor has missed writes."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.block.client.restore_writer import RestoreWriter
from curve_storage.block.client.snapshot_reader import SnapshotReader
from curve_storage.cli.connect import volume_ref
from curve_storage.client import metadata_backup
from curve_storage.errors import Aborted
from curve_storage.fs.admin import lifecycle, partitions, quotas
from curve_storage.fs.client.meta.access_grant import AccessGrant
from curve_storage.fs.snapshots import restore
from curve_storage.mds.rescue.volumes import VolumeRescue
from curve_storage.mds.restore.procedure import RestoreProcedure
from curve_storage.proto import backups_pb2, mds_pb2
from curve_storage.snapshotclone.state.tasks import TargetVolume, Task
from curve_storage.snapshotclone.steps import directory_steps, instant_restore, task_run, volume_steps
from curve_storage.snapshotclone.steps.directory_steps import FileReader
from curve_storage.units import GiB
from tests.simulation.cluster.snapshotclone import BackupService
from tests.simulation.cluster.steady_load import retry_until_ready
from tests.simulation.fs.backups import CLAIM, Files, FilesAdministrator
from tests.simulation.fs.world import FILESYSTEM
from tests.simulation.scenarios.test_encryption import replace_key
from tests.simulation.scenarios.test_rescue import Rescuer, create_file_with_objects, run

pytestmark = [pytest.mark.timeout(600), pytest.mark.slow]


class Gate:
    """Delays the calls of a method, except for the first `free` ones, until `opened` is set."""

    def __init__(self, patch: pytest.MonkeyPatch, owner: object, name: str, free: int = 0) -> None:
        self.opened = asyncio.Event()
        self.reached = asyncio.Event()
        method = getattr(owner, name)

        async def delayed(*arguments: Any, **options: Any) -> Any:
            nonlocal free
            if (free := free - 1) < 0:
                self.reached.set()
                await self.opened.wait()
            return await method(*arguments, **options)

        patch.setattr(owner, name, delayed)


def test_incremental_backup_after_a_rescue_equals_its_volume() -> None:
    async def scenario(site: Rescuer) -> None:
        service = await BackupService.start(site)
        await site.create("/v", "abcd")
        await service.back_up("/v", "first")
        backups = []

        async def missed() -> None:
            await site.write("/v", "wxyz")
            backups.append(await service.back_up("/v", "missed"))

        await site.rescue_after(missed)
        await site.accept("/v")
        await site.write("/v", "...q")
        await service.restore(await service.back_up("/v", "after"), "/after")
        await service.restore(backups[0], "/missed")
        await site.expect({"/v": "abcq", "/after": "abcq", "/missed": "wxyz"})

    run(scenario)


def test_backup_fails_if_its_snapshot_is_rescued_while_it_is_read(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(site: Rescuer) -> None:
        service = await BackupService.start(site)
        await site.create("/v", "abcd")
        gate = Gate(monkeypatch, SnapshotReader, "read", free=1)
        tasks = []

        async def missed() -> None:
            await site.write("/v", "wxyz")
            tasks.append(await service.start_backup("/v"))
            await gate.reached.wait()
            await asyncio.sleep(1)

        await site.rescue_after(missed)
        await site.accept("/v")
        gate.opened.set()
        if not (error := (await service.finish(tasks[0], check=False)).error):
            await service.restore(tasks[0], "/restored")
            await site.expect({"/restored": "wxyz"})
        assert "rescue" in str(error)
        await service.restore(await service.back_up("/v", "again"), "/again")
        await site.expect({"/again": "abcd"})

    run(scenario)


def test_backup_waits_until_the_survivor_has_the_clone_that_it_missed(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(site: Rescuer) -> None:
        async def missed() -> None:
            await site.clone("/v", "/twin")
            numbers.append((await site.snapshot("/twin@missed")).sn)

        service = await BackupService.start(site)
        await site.create("/v", "abcd")
        gate = Gate(monkeypatch, VolumeRescue, "_repair")
        numbers: list[int] = []
        rescuing = asyncio.ensure_future(site.rescue_after(missed))
        await gate.reached.wait()
        task = await service.start_backup("/twin", "early", numbers[0])
        await asyncio.sleep(5)
        gate.opened.set()
        await rescuing
        await service.restore((await service.finish(task)).id, "/restored")
        await site.expect({"/twin": "abcd", "/restored": "abcd"})

    run(scenario)


@pytest.mark.parametrize("instant", [False, True])
def test_running_restore_repeats_what_the_survivor_has_missed(instant: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(site: Rescuer) -> None:
        service = await BackupService.start(site)
        await site.create("/v", "abcd")
        backup = await service.back_up("/v")
        gate = Gate(monkeypatch, RestoreWriter, "list_unrestored", free=1)
        tasks = []

        async def missed() -> None:
            tasks.append(await service.manager.restore(backup, TargetVolume(path="/restored"), instant=instant))
            await gate.reached.wait()

        await site.rescue_after(missed)
        gate.opened.set()
        await service.finish(tasks[0].id)
        await site.expect({"/restored": "abcd"})

    run(scenario)


@pytest.mark.parametrize("instant", [False, True])
def test_restore_checks_again_what_it_had_found_complete_before_a_rescue(
    instant: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(site: Rescuer) -> None:
        service = await BackupService.start(site)
        await site.create("/v", "abcd")
        backup = await service.back_up("/v")
        gate = Gate(monkeypatch, instant_restore, "_send", free=1)
        tasks = []

        async def missed() -> None:
            tasks.append(await service.manager.restore(backup, TargetVolume(path="/restored"), instant=instant))
            await gate.reached.wait()
            await asyncio.sleep(5)

        await site.rescue_after(missed)
        gate.opened.set()
        await service.finish(tasks[0].id)
        await site.expect({"/restored": "abcd"})

    run(scenario)


def test_restore_checks_again_after_a_rescue_during_a_restore_of_the_metadata(monkeypatch: pytest.MonkeyPatch) -> None:
    """The report that the copy is complete arrives between the end of that restore and the rescue's next step."""

    async def scenario(site: Rescuer) -> None:
        service = await BackupService.start(site)
        await site.create("/v", "ab..")
        backup = await service.back_up("/v")
        report = Gate(monkeypatch, instant_restore, "_send", free=1)
        fence = Gate(monkeypatch, VolumeRescue, "fence")
        write = Gate(monkeypatch, RestoreWriter, "_call", free=1)
        task = await service.manager.restore(backup, TargetVolume(path="/restored"), instant=True)
        await write.reached.wait()  # The survivor gets the allocation, and misses only the data.

        async def missed() -> None:
            write.opened.set()
            await report.reached.wait()
            await asyncio.sleep(5)

        async def outage() -> None:
            await retry_until_ready(lambda: metadata_backup.load(site.mds, site.back_up_metadata(), force=True))
            await site.until("the restore waits", lambda: "curve rescue" in site.world.term().restore.status)

        rescuing = asyncio.ensure_future(site.rescue_after(missed, outage))
        await fence.reached.wait()
        report.opened.set()
        await asyncio.sleep(1.5)
        fence.opened.set()
        await rescuing
        await service.finish(task.id)
        await site.expect({"/restored": "ab.."})

    run(scenario)


def test_rescue_that_begins_late_in_a_restore_of_the_metadata_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    """Declare disks lost while a restore stores its volume records, which takes long if there are many volumes."""

    async def scenario(site: Rescuer) -> None:
        async def missed() -> None:
            await site.write("/v", "wxyz")
            await retry_until_ready(lambda: metadata_backup.load(site.mds, site.back_up_metadata(), force=True))
            await gate.reached.wait()

        await site.create("/v", "abcd")
        gate = Gate(monkeypatch, RestoreProcedure, "_finish")
        fence = Gate(monkeypatch, VolumeRescue, "fence")
        rescuing = asyncio.ensure_future(site.rescue_after(missed))
        await site.until("the survivor has taken over", site.taken_over)
        gate.opened.set()
        request = mds_pb2.GetVolumeRequest(volume=volume_ref("/v"))
        volume = (await site.call(site.mds.namespace.GetVolume, request)).volume
        assert volume.rescued_ms, "the survivor's data is served before the rescue is recorded"
        fence.opened.set()
        await rescuing
        await site.accept("/v")
        await site.expect({"/v": "abcd"})

    run(scenario)


@pytest.mark.parametrize("free", [0, 1])
def test_staged_restore_waits_until_the_survivor_has_its_chunks(free: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The restore's query (0) or write (1) is already on its way, and its next attempts also precede the repair."""

    async def scenario(site: Rescuer) -> None:
        async def missed() -> None:
            tasks.append(await service.manager.restore(backup, TargetVolume(path="/restored")))
            await request.reached.wait()

        service = await BackupService.start(site)
        await site.create("/v", "abcd")
        backup = await service.back_up("/v")
        request = Gate(monkeypatch, RestoreWriter, "_call", free=free)
        repair = Gate(monkeypatch, VolumeRescue, "_repair")
        tasks: list[Task] = []
        rescuing = asyncio.ensure_future(site.rescue_after(missed))
        await repair.reached.wait()
        request.opened.set()
        await asyncio.sleep(15)
        repair.opened.set()
        await rescuing
        await service.finish(tasks[0].id)
        await site.expect({"/restored": "abcd"})

    run(scenario)


def test_list_of_changed_blocks_fails_if_it_spans_a_rescue(monkeypatch: pytest.MonkeyPatch) -> None:
    """The survivor has missed the writes in the base and those that undo them, so it finds no difference."""

    async def scenario(site: Rescuer) -> None:
        async def missed() -> None:
            await site.write("/v", "wxyz")
            bases.append((await site.snapshot("/v@base")).sn)
            await site.write("/v", "abcd")
            await site.snapshot("/v@next")
            listing.append(asyncio.ensure_future(site.extents("/v@next", bases[0])))
            await gate.reached.wait()

        await site.create("/v", "abcd")
        gate = Gate(monkeypatch, SnapshotReader, "_compare")
        bases: list[int] = []
        listing: list[asyncio.Future[list[tuple[int, int]]]] = []
        await site.rescue_after(missed)
        gate.opened.set()
        with pytest.raises(Aborted, match="rescue"):
            assert await listing[0], "changed blocks are omitted"
        assert await site.extents("/v@next", bases[0]) == [(0, 2 * GiB)]

    run(scenario)


@pytest.mark.parametrize("kind", ["backup", "copy"])
@pytest.mark.parametrize("is_named", [False, True])
def test_task_that_is_resumed_after_the_rescue_of_its_snapshot_fails(
    kind: str, is_named: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An outage usually outlasts the timeout of a read, so the step is repeated and opens the snapshot again."""

    async def scenario(site: Rescuer) -> None:
        async def start(name: str) -> str:
            if kind == "backup":
                return await service.start_backup("/v", name, sn)
            return (await service.manager.copy(volume_ref("/v"), sn, TargetVolume(path=f"/{name}"))).id

        async def missed() -> None:
            nonlocal sn
            await site.write("/v", "wxyz")
            sn = (await site.snapshot("/v@named")).sn if is_named else 0
            tasks.append(await start("first"))
            await gate.reached.wait()

        service = await BackupService.start(site)
        await site.create("/v", "abcd")
        gate = Gate(monkeypatch, SnapshotReader, "read", free=1)
        sn = 0
        tasks: list[str] = []
        await site.rescue_after(missed)
        await site.accept("/v")
        await service.runner.redirect(tasks[0])
        gate.opened.set()
        assert "lost writes in a rescue" in str((await service.finish(tasks[0], check=False)).error)
        await service.finish(again := await start("again"))
        if kind == "backup":
            await service.restore(again, "/again")
        await site.expect({"/again": "abcd"})

    run(scenario)


def test_copy_fails_if_its_target_is_rescued(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(site: Rescuer) -> None:
        async def missed() -> None:
            tasks.append(await service.manager.copy(volume_ref("/v"), 0, TargetVolume(path="/copy")))
            await gate.reached.wait()

        # This stands for a source in a pool on other disks.
        monkeypatch.setattr(task_run, "_check_not_rescued", lambda *_: None)
        service = await BackupService.start(site)
        await site.create("/v", "abcd")
        gate = Gate(monkeypatch, SnapshotReader, "read", free=2)
        tasks: list[Task] = []
        await site.rescue_after(missed)
        await site.accept("/v")
        gate.opened.set()
        if not (error := (await service.finish(tasks[0].id, check=False)).error):
            await site.expect({"/copy": "abcd"})
        assert "rescue" in str(error)
        await service.finish((await service.manager.copy(volume_ref("/v"), 0, TargetVolume(path="/copy"))).id)
        await site.expect({"/copy": "abcd"})

    run(scenario)


async def create_shared_pvc(site: Any) -> BackupService:
    """Create CLAIM with two files, and start the service. `site` gets the `files` of a `FilesAdministrator`."""
    await lifecycle.create(site.connection, FILESYSTEM, store="/store", options={})
    await quotas.create(site.connection, FILESYSTEM, CLAIM, max_bytes=GiB)
    site.files = {}
    await FilesAdministrator.write_files(site, large=40_000, small=100)
    return await BackupService.start(site)


async def start_shared_backup(service: BackupService, name: str) -> str:
    request = backups_pb2.CreateBackupRequest(directory=f"{FILESYSTEM}/{CLAIM}", name=name)
    return (await service.manager.create_backup(request)).id


async def read_shared_backup(site: Any, service: BackupService, backup: str) -> Files:
    await service.restore(backup, f"{FILESYSTEM}/checked")
    files = await FilesAdministrator.read_files(site, "checked")
    await quotas.delete(site.connection, FILESYSTEM, "checked", to_trash=False)
    return files


@pytest.mark.parametrize("is_resumed", [False, True])
def test_backups_of_a_shared_pvc_equal_it_across_a_rescue(is_resumed: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The writes after the rescue give the files the versions of the lost ones, with other contents."""

    async def scenario(site: Any) -> None:
        async def missed() -> None:
            await FilesAdministrator.write_files(site, large=40_000, small=100)
            await service.finish(await start_shared_backup(service, "missed"))
            await FilesAdministrator.write_files(site, large=20_000)
            gates.append(Gate(monkeypatch, FileReader, "read"))
            tasks.append(await start_shared_backup(service, "running"))
            await gates[0].reached.wait()

        service = await create_shared_pvc(site)
        gates: list[Gate] = []
        tasks: list[str] = []
        await site.rescue_after(missed)
        if is_resumed:
            await service.runner.redirect(tasks[0])
        gates[0].opened.set()
        if not (await service.finish(tasks[0], check=False)).error:
            assert await read_shared_backup(site, service, tasks[0]) == site.files
        await FilesAdministrator.write_files(site, large=40_000, small=100)
        await service.finish(after := await start_shared_backup(service, "after"))
        assert await read_shared_backup(site, service, after) == site.files

    run(scenario, files=True)


def test_backup_of_a_shared_pvc_fails_if_only_the_root_has_its_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(site: Rescuer) -> None:
        cluster = site.connection
        await lifecycle.create(cluster, FILESYSTEM, store="/store", options={})
        await partitions.grow(cluster, FILESYSTEM, 2)
        await quotas.create(cluster, FILESYSTEM, CLAIM, max_bytes=GiB, partition=1)
        service = await BackupService.start(site)
        (record,) = site.tables.filesystems.values()
        root, other = (site.tables.copysets[key].members for key in record.partitions)
        holders = [each for each in site.disks if site.ids[each] in other]
        survivor, *lost = sorted(holders, key=lambda each: site.ids[each] not in root)
        assert sum(site.ids[each] in root for each in lost) == 1, "the root must keep its quorum"
        await asyncio.sleep(1)
        site.stop(survivor)
        gate = Gate(monkeypatch, directory_steps, "_add_pages")
        task = await start_shared_backup(service, "running")
        await gate.reached.wait()
        await site.lose(*lost)
        site.start(survivor)
        await asyncio.sleep(3)
        await site.rescue(*lost)
        await site.until("the rescue has begun", site.rescues)
        await site.until("the rescue has finished", lambda: not site.rescues())
        gate.opened.set()
        await asyncio.sleep(20)
        assert service.runner.get(task).ended, service.runner.get_error(service.runner.get(task))
        assert "rescue" in str(service.runner.get(task).error)
        await service.finish(await start_shared_backup(service, "again"))

    run(scenario, files=True, disks=4, replicas=3)


def test_restore_of_a_shared_pvc_starts_again_after_a_rescue_of_the_store(monkeypatch: pytest.MonkeyPatch) -> None:
    """The MDS is slow to renew the restore's token, with which the restore would learn of the rescue."""

    async def scenario(site: Any) -> None:
        async def missed() -> None:
            tasks.append(await service.manager.restore(backup, TargetVolume(path=f"{FILESYSTEM}/restored")))
            await gate.reached.wait()

        async def add_pages_and_wait(*arguments: Any) -> None:
            await add_pages(*arguments)
            gate.reached.set()
            await gate.opened.wait()

        await create_file_with_objects(site)
        service = await create_shared_pvc(site)
        await service.finish(backup := await start_shared_backup(service, "backup"))
        objects = site.world.store.objects
        before = set(objects)
        gate = SimpleNamespace(reached=asyncio.Event(), opened=asyncio.Event())
        add_pages = restore._add_pages
        monkeypatch.setattr(restore, "_add_pages", add_pages_and_wait)
        renewal = Gate(monkeypatch, AccessGrant, "renew_or_reopen")
        tasks: list[Task] = []
        await site.rescue_after(missed)
        (uploaded,) = objects.keys() - before
        del objects[uploaded]
        await site.call(site.mds.topology.AcceptRescue, mds_pb2.Empty())
        gate.opened.set()
        await asyncio.sleep(2)
        renewal.opened.set()
        await service.finish(tasks[0].id)
        assert await FilesAdministrator.read_files(site, "restored") == site.files

    run(scenario, intact_metaservers=3)


def test_key_rotation_that_the_survivor_has_missed_outlasts_a_restore_of_the_metadata() -> None:
    async def scenario(site: Rescuer) -> None:
        await site.create("/v", "abcd")
        await site.clone("/v", "/twin")
        metadata = site.back_up_metadata()
        await site.rescue_after(lambda: replace_key(site))
        await site.accept("/v")
        await site.restore_metadata(metadata)
        await site.expect({"/v": "abcd", "/twin": "abcd"})

    run(scenario)


@pytest.mark.parametrize("kind", ["restore", "copy"])
def test_staged_volume_is_not_published_after_its_rescue(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The service is down until the rescue has been accepted. The staged volume has no labels that name its PVC."""

    async def scenario(site: Rescuer) -> None:
        async def start() -> str:
            target = TargetVolume(path="/new")
            if kind == "restore":
                return (await service.manager.restore(backup, target)).id
            return (await service.manager.copy(volume_ref("/v"), 0, target)).id

        async def missed() -> None:
            tasks.append(await start())
            await gate.reached.wait()

        service = await BackupService.start(site)
        await site.create("/v", "abcd")
        backup = await service.back_up("/v")
        gate = Gate(monkeypatch, volume_steps, "_fence_and_release")
        tasks: list[str] = []
        await site.rescue_after(missed)
        await site.accept("/v")
        gate.opened.set()
        if not (error := (await service.finish(tasks[0], check=False)).error):
            await site.expect({"/new": "abcd"})
        assert "rescue" in str(error)
        await service.finish(await start())
        await site.expect({"/new": "abcd"})

    run(scenario)


async def take_snapshot_during_restore(site: Rescuer, service: BackupService, copying: Gate) -> Task:
    """Start an instant restore of "abcd", write "w" while it waits at `copying`, and take /restored@good."""
    await site.create("/v", "abcd")
    backup = await service.back_up("/v")
    task = await service.manager.restore(backup, TargetVolume(path="/restored"), instant=True)
    await copying.reached.wait()
    await site.write("/restored", "w...")
    await site.snapshot("/restored@good")
    return task


def test_rollback_of_a_volume_that_is_being_restored_is_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(site: Rescuer) -> None:
        service = await BackupService.start(site)
        gate = Gate(monkeypatch, RestoreWriter, "list_unrestored")
        task = await take_snapshot_during_restore(site, service, gate)
        await site.write("/restored", "xy..")
        await site.rescue_after(lambda: site.rollback("/restored@good"))
        gate.opened.set()
        await service.finish(task.id)
        await site.expect({"/restored@good": "wbcd", "/restored": "wbcd"})

    run(scenario)


@pytest.mark.parametrize(("rollbacks", "loses_metadata"), [(1, False), (2, True)])
def test_restore_fills_what_a_rollback_reads_if_the_survivor_missed_its_flattening(
    rollbacks: int, loses_metadata: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(site: Rescuer) -> None:
        service = await BackupService.start(site)
        copying = Gate(monkeypatch, RestoreWriter, "list_unrestored")
        task = await take_snapshot_during_restore(site, service, copying)
        metadata = site.back_up_metadata()
        for _ in range(rollbacks):
            await site.rollback("/restored@good")
            await site.settle()
        reporting = Gate(monkeypatch, instant_restore, "_send")

        async def missed() -> None:
            copying.opened.set()
            await site.flatten("/restored")
            await site.delete("/restored@good")
            await site.settle()
            await asyncio.sleep(10)
            if loses_metadata:
                await site.restore_metadata(metadata)

        await site.rescue_after(missed)
        reporting.opened.set()
        await service.finish(task.id)
        await site.expect({"/restored": "wbcd"})
        await site.until("the replaced segments are freed", lambda: not site.tables.held)

    run(scenario)
