"""Test that earlier tasks, unreadable backups and failing backups do not keep new work out."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest
import pytest_asyncio

from curve_storage.aio.backoff import Backoff
from curve_storage.crypto.encryption import Sealer
from curve_storage.errors import Overloaded, Unavailable
from curve_storage.proto import backups_pb2 as pb
from curve_storage.snapshotclone.state.tasks import ENDED, Kind, Task, TaskError
from curve_storage.snapshotclone.steps import context, task_run
from curve_storage.snapshotclone.steps.task_run import TaskRun
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.format import BackupHeader
from curve_storage.snapshotclone.tasks import runner
from curve_storage.snapshotclone.tasks.catalog import Catalog
from curve_storage.snapshotclone.tasks.runner import TaskRunner
from tests.support.memory_bucket import MemoryBucket
from tests.unit.snapshotclone.rig import FOREIGN_SEALER, KEYRING, Service, Volume

# ---- The limit on the number of tasks


def new_task(name: str, kind: Kind) -> Task:
    return Task(id=name, kind=kind, source=BackupHeader(id=name))


def ended_task(name: str, kind: Kind, error: TaskError | None = None) -> Task:
    return Task(id=name, kind=kind, source=BackupHeader(id=name), step=ENDED, error=error)


def task_names(tasks: TaskRunner) -> set[str]:
    return {task.id for task in tasks.list_tasks()}


@pytest_asyncio.fixture
async def tasks(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[TaskRunner]:
    """A runner with room for two tasks, whose backups and restores never finish."""

    async def wait_forever(run: TaskRun) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(runner, "MAX_TASKS", 2)
    monkeypatch.setitem(runner.STEPS, "backup", {"wait": wait_forever})
    monkeypatch.setitem(runner.STEPS, "restore", {"wait": wait_forever})
    tasks = TaskRunner(Service().context)
    yield tasks
    await tasks.close()


@pytest.mark.parametrize("kind", ["backup", "delete"])
async def test_successful_backup_or_deletion_makes_room_for_a_new_task(tasks: TaskRunner, kind: Kind) -> None:
    await tasks.submit(ended_task("older", kind))
    await tasks.submit(ended_task("newer", kind))
    await tasks.submit(new_task("new", "backup"))
    assert task_names(tasks) == {"newer", "new"}


@pytest.mark.parametrize(
    "kept",
    [
        new_task("unfinished", "backup"),
        ended_task("failed", "backup", TaskError.of(Unavailable("the store is down"))),
        ended_task("restored", "restore"),
    ],
    ids=lambda task: task.id,
)
async def test_backup_is_refused_rather_than_removing_a_task_that_is_still_needed(
    tasks: TaskRunner, kept: Task
) -> None:
    await tasks.submit(kept)
    await tasks.submit(new_task("second", "backup"))
    with pytest.raises(Overloaded):
        await tasks.submit(new_task("third", "backup"))
    assert task_names(tasks) == {kept.id, "second"}


async def test_restore_is_accepted_when_unfinished_backups_have_reached_the_limit(tasks: TaskRunner) -> None:
    await tasks.submit(new_task("first", "backup"))
    await tasks.submit(new_task("second", "backup"))
    await tasks.submit(new_task("urgent", "restore"))
    assert task_names(tasks) == {"first", "second", "urgent"}


# ---- Backups that the service refuses to read


@dataclass
class RefusedBackup:
    """A plain backup, which a service with a keyring has already tried to read.

    Attributes:
        writer: The service without a keyring that made the backup.
        reader: The service that refuses it. Both use the same bucket.
        catalog: The catalog of `reader`.
    """

    id: str
    writer: Service
    reader: Service
    catalog: Catalog

    async def listed_state(self) -> pb.State.ValueType:
        (backup,) = await self.catalog.list_backups()
        return backup.state


@pytest_asyncio.fixture
async def refused() -> RefusedBackup:
    writer = Service(sealer=FOREIGN_SEALER)
    backup = await writer.back_up(Volume())
    reader = Service(writer.bucket, Sealer(KEYRING))
    refused = RefusedBackup(backup.id, writer, reader, Catalog(reader.context, TaskRunner(reader.context)))
    assert await refused.listed_state() == pb.STATE_FAILED
    return refused


async def test_refused_backup_is_not_downloaded_again(refused: RefusedBackup) -> None:
    requests = refused.reader.bucket.requests
    requests.clear()
    backup = await refused.catalog.find(refused.id)
    assert "not in the keyring" in backup.error.what
    assert requests["get"] == 0


async def test_refusal_ends_when_the_keyring_gets_the_key(refused: RefusedBackup) -> None:
    refused.reader.repository.sealer = FOREIGN_SEALER
    assert await refused.listed_state() == pb.STATE_DONE


async def test_refusal_returns_when_the_keyring_loses_the_key(refused: RefusedBackup) -> None:
    refused.reader.repository.sealer = FOREIGN_SEALER
    await refused.listed_state()
    refused.reader.repository.sealer = Sealer(KEYRING)
    assert await refused.listed_state() == pb.STATE_FAILED


async def test_refusal_ends_when_the_index_is_read_after_it_was_replaced(refused: RefusedBackup) -> None:
    index = await refused.writer.repository.read_index(refused.id)
    await refused.writer.repository.write_index(index, Sealer(KEYRING))
    await refused.reader.repository.read_index(refused.id)
    assert await refused.listed_state() == pb.STATE_DONE


# ---- Backups that keep failing


class SelectiveBucket(MemoryBucket):
    """A bucket that refuses the packs of the volumes in `failing_series`."""

    def __init__(self) -> None:
        super().__init__()
        self.failing_series: set[str] = set()

    async def put(self, name: str, data: bytes | memoryview) -> None:
        is_pack = "/pack-" in name or "/list-" in name
        if is_pack and any(series in name for series in self.failing_series):
            raise Unavailable("the store cannot be used: InternalError")
        await super().put(name, data)


@dataclass
class RunningBackup:
    volume: Volume
    result: asyncio.Task[BackupHeader]


class Backups:
    """Runs backups concurrently. Like the task runner, it repeats the upload step after an error."""

    def __init__(self) -> None:
        self.bucket = SelectiveBucket()
        self.service = Service(self.bucket)
        self.started: list[RunningBackup] = []

    def start(self, *, fails: bool, had_error: bool = False) -> RunningBackup:
        """Start the backup of a new volume. With `had_error`, it begins as after an error in an earlier step."""
        volume = Volume(number=len(self.started))
        volume.fill(0)
        run = self.service.begin(volume)
        if fails:
            self.bucket.failing_series.add(format.series_of(run.task.id))
        if had_error:
            run.waiting = TaskError.of(Unavailable("the MDS has no leader"))
        backup = RunningBackup(volume, asyncio.create_task(self._repeat_until_done(run)))
        self.started.append(backup)
        return backup

    async def _repeat_until_done(self, run: TaskRun) -> BackupHeader:
        while True:
            try:
                return await self.service.finish(run)
            except Unavailable as error:
                run.waiting = TaskError.of(error)

    async def is_restorable(self, backup: RunningBackup) -> bool:
        """Wait for a backup to finish, and return whether it has the contents of its volume."""
        header = await asyncio.wait_for(backup.result, timeout=20)
        return await self.service.restores_to(header, backup.volume.pieces())


@pytest_asyncio.fixture
async def backups(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Backups]:
    monkeypatch.setattr(task_run, "FAILING_TURN_SECONDS", 0.05)
    monkeypatch.setattr(Backoff, "next", lambda backoff: 0.02)
    backups = Backups()
    yield backups
    results = [backup.result for backup in backups.started]
    for result in results:
        result.cancel()
    await asyncio.wait(results)


# The service has MAX_UPLOADS normal slots, two spare ones for failing backups, and one for those that failed before.
ALL_SLOTS = context.MAX_UPLOADS + 3


async def test_backup_finishes_while_failing_ones_occupy_every_slot(backups: Backups) -> None:
    for _ in range(ALL_SLOTS):
        backups.start(fails=True)
    healthy = backups.start(fails=False)
    assert await backups.is_restorable(healthy)


async def test_backup_that_had_an_error_gets_the_retry_slot_from_a_failing_one(backups: Backups) -> None:
    backups.start(fails=True, had_error=True)
    healthy = backups.start(fails=False, had_error=True)
    assert await backups.is_restorable(healthy)


@pytest.mark.parametrize(("count", "had_error"), [(ALL_SLOTS, False), (1, True)])
async def test_backups_that_gave_up_their_slots_finish_once_the_store_works(
    backups: Backups, count: int, had_error: bool
) -> None:
    failing = [backups.start(fails=True, had_error=had_error) for _ in range(count)]
    await backups.is_restorable(backups.start(fails=False, had_error=had_error))
    assert not any(backup.result.done() for backup in failing)
    backups.bucket.failing_series.clear()
    for backup in failing:
        assert await backups.is_restorable(backup)
