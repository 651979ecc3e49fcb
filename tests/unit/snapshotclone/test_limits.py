"""Tests that the number of earlier tasks and of unreadable backups does not keep new work out."""

from __future__ import annotations

import asyncio
import errno
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from curve_storage.crypto.encryption import Sealer
from curve_storage.errors import Overloaded, Unavailable
from curve_storage.proto import backups_pb2 as pb
from curve_storage.snapshotclone.state.tasks import ENDED, Kind, Task, TaskError
from curve_storage.snapshotclone.steps import context
from curve_storage.snapshotclone.steps.context import TaskRun
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.format import BackupHeader
from curve_storage.snapshotclone.tasks import runner
from curve_storage.snapshotclone.tasks.catalog import Catalog
from curve_storage.snapshotclone.tasks.runner import TaskRunner
from tests.unit.snapshotclone.rig import KEYRING, Service, Volume


def task(name: str, kind: Kind, step: str = "", error: TaskError | None = None) -> Task:
    return Task(id=name, kind=kind, source=BackupHeader(id=name), step=step, error=error)


async def test_finished_backups_make_room_and_unfinished_ones_keep_no_restore_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(runner, "MAX_TASKS", 4)
    monkeypatch.setattr(TaskRunner, "_spawn", lambda *_: None)
    service = Service()
    tasks = TaskRunner(service.context)
    failed = task("failed", "backup", ENDED, TaskError("internal", "failed", "", ""))
    for each in (task("restored", "restore", ENDED), failed, task("a", "backup", ENDED), task("b", "delete", ENDED)):
        await service.table.put(each)
    for name in ("first", "second"):
        await tasks.submit(task(name, "backup"))
    with pytest.raises(Overloaded):
        await tasks.submit(task("third", "backup"))
    await tasks.submit(task("urgent", "restore"))
    assert list(service.table.tasks) == ["restored", "failed", "first", "second", "urgent"]


async def test_error_of_a_file_system_does_not_stop_the_expiry_of_other_tasks() -> None:
    service = Service()
    service.context.mds.filesystems = Mock(
        Administer=AsyncMock(side_effect=OSError(errno.EIO, "I/O error")),
        List=AsyncMock(return_value=Mock(filesystems=[])),
    )
    service.context.mds.snapshots = Mock(List=AsyncMock(return_value=Mock(snapshots=[])))
    source = BackupHeader(id="", filesystem="fs")
    await service.table.put(Task(id="files", kind="backup", source=source, step=ENDED, temporary_snapshot=True))
    await service.table.put(task("volume", "backup", ENDED))
    await TaskRunner(service.context).expire(0)
    assert list(service.table.tasks) == ["files"]


async def test_backup_with_a_missing_key_is_read_once_until_the_keyring_or_the_object_changes() -> None:
    plain = Service(sealer=Sealer())
    backup = await plain.back_up(Volume())
    service = Service(plain.bucket)
    catalog = Catalog(service.context, TaskRunner(service.context))

    async def state() -> int:
        return (await catalog.list_backups())[0].state

    assert await state() == pb.STATE_FAILED
    service.bucket.requests.clear()
    assert "not encrypted" in (await catalog.find(backup.id)).error.what and not service.bucket.requests["get"]
    service.repository.sealer = Sealer(KEYRING, allow_plain=True)
    assert await state() == pb.STATE_DONE

    plain.repository.sealer = Sealer(KEYRING, allow_plain=True)
    index = await plain.repository.read_index(backup.id)
    service.repository.sealer = Sealer(KEYRING)
    assert await state() == pb.STATE_FAILED
    await plain.repository.write_index(index, plain.repository.sealer)
    await service.repository.read_index(backup.id)
    assert await state() == pb.STATE_DONE


@pytest.mark.parametrize(("failing", "had_error"), [(1, True), (7, False)])
async def test_backups_that_keep_failing_hold_up_no_other(
    failing: int, had_error: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(context, "FAILING_TURN_SECONDS", 0.05)
    monkeypatch.setattr(context, "Backoff", lambda *_: SimpleNamespace(next=lambda: 0.02))
    service = Service()
    volumes = [Volume(number) for number in range(failing + 1)]
    runs = [service.begin(volume) for volume in volumes]
    refused = {format.series_of(run.task.id) for run in runs[:-1]}
    write_pack = service.repository.write_pack

    async def write_unless_refused(series: str, *arguments: bytes) -> None:
        if series in refused:
            raise Unavailable("the store cannot be used: InternalError")
        await write_pack(series, *arguments)

    async def finish(run: TaskRun) -> BackupHeader:
        run.waiting = TaskError.of(Unavailable("the MDS has no leader")) if had_error else None
        while True:
            try:
                return await service.finish(run)
            except Unavailable as error:
                run.waiting = TaskError.of(error)

    monkeypatch.setattr(service.repository, "write_pack", write_unless_refused)
    for volume in volumes:
        volume.fill(0)
    workers = [asyncio.create_task(finish(run)) for run in runs]
    is_finished = (await asyncio.wait(workers[-1:], timeout=20))[0]
    refused.clear()
    for volume, backup in zip(volumes, await asyncio.gather(*workers), strict=True):
        assert await service.restores_to(backup, volume.pieces())
    assert is_finished
