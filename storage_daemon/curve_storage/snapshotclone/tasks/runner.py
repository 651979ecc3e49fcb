"""Run backup, restore and copy tasks, and record each finished step in etcd so that a new leader can resume them.

A step that fails for a temporary reason, such as an unreachable or full store, is retried until the task has been
stalled for so long that the module `supervisor` fails it. Any other error fails it at once. A failed task still runs
its CLEAN_UP step, if it has one, which removes what is no longer needed.

A *task* is the record of one such operation, and a *run* (`TaskRun`) is its execution in this process. A task that
needs a stable image of its source takes a *temporary snapshot*. A restore or copy fills its volume at a staging path,
and then *publishes* it by renaming it. A clone task is requested through the service's REST interface. It ends once the
MDS has made the clone, unless the user asks to *flatten* it, that is, to make it independent of its source.

The tables below list the steps of each kind of task. A step may be interrupted anywhere and is then run again, so each
must be repeatable. A *deposed* instance has lost its leadership, but its last requests may still arrive and, for
example, create a snapshot. The record of an ended task is therefore kept for a while, and its clean-up is repeated when
the record expires.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, NamedTuple

from msgspec.structs import replace

from curve_storage.aio.backoff import Backoff
from curve_storage.errors import Corruption, CurveError, Internal, NotFound, NotLeader, Overloaded, Unauthenticated
from curve_storage.proto import snapshots_pb2
from curve_storage.snapshotclone.state.restore_holds import Restore
from curve_storage.snapshotclone.state.tasks import CLEAN_UP, DELETE_SNAPSHOT, ENDED, Kind, Task, TaskError
from curve_storage.snapshotclone.steps import (
    backup_steps,
    directory_steps,
    instant_restore,
    verify_steps,
    volume_pages,
    volume_steps,
)
from curve_storage.snapshotclone.steps.context import TermContext
from curve_storage.snapshotclone.steps.task_run import TaskRun
from curve_storage.telemetry import logs, metrics, scraped
from curve_storage.telemetry.scraped import Sample, ScrapeCollector

MAX_TASKS = 10_000
"""The limit on the records of tasks. Restores may exceed it by as many again, so that backups cannot keep them out."""
Steps = Mapping[str, Callable[[TaskRun], Awaitable[None]]]
STEPS: Mapping[Kind, Steps] = {
    "backup": {
        "snapshot": TaskRun.take_snapshot,
        "upload": partial(backup_steps.upload, volume_pages.add_pages),
        CLEAN_UP: partial(backup_steps.clean_up, TaskRun.delete_temporary_snapshot),
    },
    # A deletion reuses the record of the backup's task. It may have interrupted that task before its clean-up, so it
    # begins by deleting the temporary snapshot.
    "delete": {DELETE_SNAPSHOT: TaskRun.delete_temporary_snapshot, "delete": backup_steps.delete},
    "verify": {"verify": verify_steps.verify},
    "restore": {
        "create": instant_restore.create_staged,
        "fill": instant_restore.fill_staged,
        "publish": volume_steps.publish,
        CLEAN_UP: volume_steps.clean_up,
    },
    "copy": {
        "snapshot": TaskRun.take_snapshot,
        "create": volume_steps.create,
        "fill": volume_steps.fill_from_snapshot,
        "publish": volume_steps.publish,
        CLEAN_UP: volume_steps.clean_up,
    },
    "clone": {"clone": volume_steps.clone, "flatten": volume_steps.flatten},
}
"""The steps of each kind of task, in order. Their names are stored in etcd."""
DIRECTORY_STEPS: Mapping[Kind, Steps] = {
    "backup": {
        "snapshot": directory_steps.take_snapshot,
        "upload": directory_steps.upload,
        CLEAN_UP: partial(backup_steps.clean_up, directory_steps.delete_temporary_snapshot),
    },
    "delete": {DELETE_SNAPSHOT: directory_steps.delete_temporary_snapshot, "delete": backup_steps.delete},
    "verify": {"verify": verify_steps.verify, "check metadata": directory_steps.check_metadata},
    "restore": {"fill": directory_steps.fill},
}
"""The same for the tasks that concern a quota directory."""
INSTANT_STEPS: Steps = {"create": instant_restore.create, "fill": instant_restore.fill}
"""The steps of a restore whose volume is usable at once, while its data is copied in the background."""

_UNFINISHED = scraped.gauge(
    "curve_snapshotclone_tasks", "Unfinished tasks that are running, or waiting after an error", ("kind", "state")
)
_finished = metrics.counter(
    "curve_snapshotclone_finished_tasks_total", "Tasks that have ended as done or failed", ("kind", "result")
)
log = logs.get("snapshotclone")


def _steps_of(task: Task) -> Steps:
    if task.instant:
        return INSTANT_STEPS
    return (DIRECTORY_STEPS if task.source.filesystem else STEPS)[task.kind]


def _changes_after_failure(task: Task, error: CurveError) -> dict[str, Any]:
    """Return how a task's record changes when its current step fails permanently."""
    if task.step == CLEAN_UP:
        # A complete backup or volume remains valid. `expire` tries the clean-up again.
        return {"step": ENDED}
    return {"step": CLEAN_UP if CLEAN_UP in _steps_of(task) else ENDED, "error": TaskError.of(error)}


def _is_temporary(error: CurveError) -> bool:
    # A rejected certificate may be about to be renewed.
    return error.retryable or isinstance(error, Unauthenticated)


def _count_end(task: Task) -> None:
    result = "failed" if task.error else "done"
    _finished.labels(task.kind, result).inc()
    log.info("a task has ended", task=task.id, kind=task.kind, result=result)


class _Running(NamedTuple):
    """An unfinished task, and the asyncio task that runs its steps."""

    run: TaskRun
    worker: asyncio.Task[None]


class TaskRunner(ScrapeCollector):
    """Runs all unfinished backup, restore and copy tasks while this instance is the active one."""

    def __init__(self, context: TermContext) -> None:
        self._context = context
        self._table = context.table
        self._running: dict[str, _Running] = {}
        self._ended_at: dict[str, float] = {}
        self._closed = False

    async def resume(self) -> None:
        """Load the tasks from etcd and continue the unfinished ones."""
        await self._table.load()
        for task_id in self._table.tasks:
            self._spawn(task_id)

    async def close(self) -> None:
        self._closed = True
        self._table.close()
        await asyncio.gather(*map(self._interrupt, list(self._running)))

    def get(self, task_id: str) -> Task:
        """Return a task with its latest progress, or raise NotFound."""
        if task_id in self._running:
            return self._running[task_id].run.task
        if task_id not in self._table.tasks:
            raise NotFound("there is no such task", where=task_id[:80], todo="List the tasks: curve backup tasks")
        return self._table.tasks[task_id]

    def get_run(self, task_id: str) -> TaskRun | None:
        """Return the execution of an unfinished task, or None."""
        return self._running[task_id].run if task_id in self._running else None

    def list_tasks(self) -> list[Task]:
        return sorted(map(self.get, self._table.tasks), key=lambda task: task.created_ms)

    def list_runs(self) -> list[TaskRun]:
        """Return the unfinished tasks."""
        return [run for run, _ in self._running.values()]

    def get_error(self, task: Task) -> TaskError | None:
        """Return why a task has failed or is waiting, or None."""
        return task.error or (self._running[task.id].run.waiting if task.id in self._running else None)

    async def submit(self, task: Task) -> Task:
        """Store a new task and start it. Raise Overloaded if there is no room for its record."""
        count = len(self._table.tasks)
        has_room = count < MAX_TASKS or await self._make_room()
        may_exceed_limit = task.kind == "restore" and count < 2 * MAX_TASKS
        if not (has_room or may_exceed_limit):
            raise Overloaded(
                f"the snapshotclone service has too many tasks ({count})", todo="Retry when some have ended"
            )
        created_ms = int(self._context.clock.wall() * 1000)
        await self._table.put(replace(task, step=task.step or next(iter(_steps_of(task))), created_ms=created_ms))
        self._spawn(task.id)
        return self.get(task.id)

    async def _make_room(self) -> bool:
        """Remove the record of the oldest successful backup or deletion, and return whether there was one.

        Unlike `forget`, this does not repeat the clean-up. Such a task can have left only a temporary snapshot, which
        `expire` deletes as an orphan.
        """
        async with self._context.lock("room for tasks"):
            for task in list(self._table.tasks.values()):
                if task.kind in ("backup", "delete") and task.ended and not task.error:
                    await self._remove(task)
                    return True
        return False

    async def redirect(self, task_id: str, **changes: Any) -> Task:
        """Interrupt a task, change its record and continue from there."""
        async with self._interrupted(task_id) as task:
            await self._table.put(replace(task, **changes))
        return self.get(task_id)

    async def stop(self, task: Task, error: CurveError) -> bool:
        """Fail a task with `error` unless it has moved on to another step, and return whether it was failed."""
        async with self._interrupted(task.id) as current:
            if (current.kind, current.step) != (task.kind, task.step):
                return False
            await self._table.put(stopped := replace(current, **_changes_after_failure(current, error)))
        if stopped.ended:
            _count_end(stopped)
        return True

    @asynccontextmanager
    async def _interrupted(self, task_id: str) -> AsyncIterator[Task]:
        """Pause a task and yield its stored record. It then continues from whatever is stored."""
        async with self._context.lock(task_id):
            await self._interrupt(task_id)
            try:
                # The cancelled run may still be writing its record. Confirming the leadership is a write to etcd too,
                # and the table makes one at a time, so the record is final afterwards.
                await self._table.confirm_leadership()
                yield self.get(task_id)
            finally:
                self._spawn(task_id)

    async def _interrupt(self, task_id: str) -> None:
        # Cancel repeatedly, because a library that a step calls may swallow a cancellation.
        while task_id in self._running:
            worker = self._running[task_id].worker
            worker.cancel()
            await asyncio.wait([worker], timeout=5.0)

    def _spawn(self, task_id: str) -> None:
        self._ended_at.pop(task_id, None)
        task = self.get(task_id)
        if not task.ended and not self._closed:
            run = TaskRun(self._context, task)
            worker = asyncio.create_task(self._run(run))
            worker.add_done_callback(lambda _: self._running.pop(task_id))
            self._running[task_id] = _Running(run, worker)

    async def _run(self, run: TaskRun) -> None:
        backoff = Backoff(0.2, 30.0)
        while not run.task.ended:
            try:
                await self._run_step(run)
                run.waiting = None
            except CurveError as error:
                # `waiting` is the last error, and any progress clears it, even within a step. If there has been
                # progress since the previous error, the pauses start short again.
                if run.waiting is None:
                    backoff = Backoff(0.2, 30.0)
                run.waiting = TaskError.of(error)
                log.warning("a task's step failed; will retry", task=run.task.id, step=run.task.step, error=str(error))
                await asyncio.sleep(backoff.next())
        _count_end(run.task)

    async def _run_step(self, run: TaskRun) -> None:
        """Run the current step and record the next one. Raise CurveError if the step must be retried."""
        steps = _steps_of(run.task)
        step = run.task.step
        try:
            await steps[step](run)
        except Exception as raised:
            error = raised if isinstance(raised, CurveError) else Internal(repr(raised), todo="See the service's log")
            if _is_temporary(error):
                raise error from None
            log.error("a task has failed", task=run.task.id, step=step, error=str(error), exc_info=error is not raised)
            if isinstance(error, Corruption):
                await self._record_verification(run.task, is_damaged=True)
            await run.save(**_changes_after_failure(run.task, error))
        else:
            order = [*steps, ENDED]
            following = order[order.index(step) + 1]
            if following == ENDED:
                await self._record_verification(run.task, is_damaged=False)
            await run.save(step=following)

    async def _record_verification(self, task: Task, *, is_damaged: bool) -> None:
        """If the task verifies a backup, store its verdict. Other kinds of tasks record nothing."""
        if task.kind == "verify":
            now_ms = int(self._context.clock.wall() * 1000)
            await self._context.verifications.record_full(task.source.id, now_ms, is_damaged=is_damaged)

    async def expire(self, retention: float) -> None:
        """Remove the records of tasks that ended at least `retention` seconds ago, and delete orphaned snapshots.

        The time counts from when this instance, since becoming active, first saw that the task had ended.
        """
        now = self._context.clock.monotonic()
        for task in self.list_tasks():
            # Only clone tasks from the REST interface have a `user`, who removes their records.
            if task.ended and not task.user and now - self._ended_at.setdefault(task.id, now) >= retention:
                try:
                    await self.forget(task)
                except NotLeader:
                    raise
                except (CurveError, OSError) as error:
                    log.warning("cannot clean up after an expired task; will retry", task=task.id, error=str(error))
        # An *orphaned* snapshot is a temporary one whose task no longer exists, as after a restore of the metadata. An
        # *abandoned* one was taken in advance by the CSI driver, for a backup that has not started in time or was lost.
        for snapshot in (await self._context.mds.snapshots.List(snapshots_pb2.ListRequest())).snapshots:
            if await self._context.is_orphaned(snapshot.labels) or await self._context.is_abandoned(snapshot):
                try:
                    await self._context.delete_snapshot(snapshot.volume_id, snapshot.name)
                except CurveError as error:
                    log.warning("cannot delete an orphaned snapshot; will retry", name=snapshot.name, error=str(error))
        await directory_steps.delete_orphaned_snapshots(self._context)

    async def forget(self, task: Task) -> None:
        """Remove an ended task, after cleaning up once more whatever late requests of a deposed instance created."""
        if clean_up := _steps_of(task).get(CLEAN_UP):
            try:
                await clean_up(TaskRun(self._context, task))
            except CurveError as error:
                if _is_temporary(error):
                    raise
                log.error("cannot clean up after a task; removing its record anyway", task=task.id, error=str(error))
        if task.kind == "restore":
            # A restore's *hold* keeps the data of its backup in the store. If it cannot be released now, the collector
            # deletes it once it has not been renewed for a long time.
            with suppress(CurveError):
                await self._context.holds.release({Restore.of(task)})
        await self._remove(task)

    async def _remove(self, task: Task) -> None:
        async with self._context.lock(task.id):
            # The record may have been reused meanwhile, as that of a backup is for its deletion.
            if self._table.tasks.get(task.id) == task:
                await self._table.remove(task.id)
                self._ended_at.pop(task.id, None)

    def samples(self) -> Iterator[Sample]:
        counts = Counter((run.task.kind, "waiting" if run.waiting else "running") for run, _ in self._running.values())
        for kind in STEPS:
            for state in ("running", "waiting"):
                yield _UNFINISHED.sample(counts[kind, state], kind, state)
