"""Fail the tasks that make no progress, and those whose temporary snapshot takes space that applications need.

A *task* is the stored record of a long operation, such as a backup, that consists of named steps. Its *run* is the
in-memory state of its execution. A run is *waiting* while it retries its step after an error, and a *transfer*, which
moves one chunk, is *late* if it takes longer than `slots.LATE_SECONDS`.

Time is counted in rounds of the supervisor, so neither a wrong clock nor a pause of the process ends a task.

A snapshot keeps the data that applications overwrite, so it grows for as long as its task runs. Writes outrank the
task, which is stopped in these cases:

- It is *failing*, which means stalled after an error or a slow transfer, and its storage is nearly full.
- Its storage is full, and its source is in use or has space that only snapshots hold.
- Its source is in use, and will soon have its writes blocked because of its snapshots. The MDS reports such a volume as
  *at risk*.
"""

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from curve_storage.aio.pacing import cooperatively
from curve_storage.aio.repeat import repeat
from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.errors import CurveError, DeadlineExceeded, ResourceExhausted
from curve_storage.fs.admin import space as space_usage
from curve_storage.fs.admin.lifecycle import admin_access
from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.stores import GetStores
from curve_storage.snapshotclone.state.tasks import CLEAN_UP, Task
from curve_storage.snapshotclone.steps.context import TermContext
from curve_storage.snapshotclone.steps.task_run import TaskRun
from curve_storage.snapshotclone.tasks import snapshot_space
from curve_storage.snapshotclone.tasks.runner import TaskRunner
from curve_storage.telemetry import logs, metrics

ROUND_SECONDS = 5.0
RESTORE_DEADLINE_FACTOR = 4
"""A restore holds no snapshot and has more to lose, so it may wait this many times as long."""
_FAILING_GRACE_SECONDS = 10.0
"""How long a failing task may keep its snapshot on nearly full storage."""
_CHECK_TIMEOUT_SECONDS = 30.0

_stopped = metrics.counter(
    "curve_snapshotclone_stopped_tasks_total", "Tasks that were ended for their deadline or for space", ("reason",)
)
log = logs.get("snapshotclone")


@dataclass
class Stall:
    """How long a task has been without progress.

    Attributes:
        furthest: The highest `done_bytes` in the current step. Work that a retry repeats is not progress.
        has_failed: The task has had an error since its last progress.
    """

    step: str = ""
    furthest: int = 0
    seconds: float = 0.0
    has_failed: bool = False

    def update(self, task: Task, *, is_waiting: bool, others_move: bool) -> None:
        """Add one check interval to the time that a task has been stalled, or reset that time if it has progressed.

        `is_waiting` means that it is retrying after an error, and `others_move` that some task has completed a transfer
        since the last check. A task without an error is then merely queued behind others, which is no stall.
        """
        if task.step != self.step or task.done_bytes > self.furthest:
            self.step = task.step
            self.furthest = task.done_bytes
            self.seconds = 0.0
            self.has_failed = False
            return
        self.has_failed |= is_waiting
        # The snapshot of a large directory takes long and reports no progress.
        is_excused = not self.has_failed and (others_move or task.step == "snapshot")
        self.seconds = 0.0 if is_excused else self.seconds + ROUND_SECONDS


def _holds_snapshot(task: Task) -> bool:
    """Return whether a task has a temporary snapshot and is in a step that still needs it."""
    # `sn` is the snapshot's number, or 0 until it is taken. A backup reads it in "upload", and a copy needs it while it
    # creates and fills the new volume.
    return task.temporary_snapshot and bool(task.source.sn) and task.step in ("upload", "create", "fill")


class Supervisor:
    """Checks the deadlines of the running tasks and the space that their snapshots take."""

    def __init__(self, context: TermContext, runner: TaskRunner) -> None:
        self._context = context
        self._runner = runner
        self._stalls: dict[TaskRun, Stall] = {}
        # The number of transfers that all tasks had completed at the previous check.
        self._completed = 0

    async def run(self) -> None:
        """Periodically stop the tasks that are stalled or whose snapshots take needed space, until cancelled.

        The checks run separately, so that an unreachable daemon delays only the check that needs it.
        """
        repeat_check = partial(
            repeat,
            interval=ROUND_SECONDS,
            pause_first=True,
            log=log,
            failure="failed to check the running tasks; will retry",
        )
        await gather_or_cancel(
            [
                repeat_check("task deadlines", self.check_deadlines),
                repeat_check("task disk space", self.check_disks),
                repeat_check("task store space", self.check_stores),
            ]
        )

    async def check_deadlines(self) -> None:
        """Update how long each running task has been without progress, and stop those that exceed their deadline."""
        completed = self._context.transfers.completed + self._context.peers.completed
        others_move = completed != self._completed
        self._completed = completed
        self._stalls = {run: self._stalls.get(run) or Stall() for run in self._runner.list_runs()}
        for run, stall in self._stalls.items():
            stall.update(run.task, is_waiting=run.waiting is not None, others_move=others_move)
        for run, stall in self._stalls.items():
            task = run.task
            limit = self._context.config.task_deadline * (RESTORE_DEADLINE_FACTOR if task.kind == "restore" else 1)
            # The task may have moved on to another step while this loop was stopping an earlier one.
            is_overdue = stall.seconds >= limit and task.step == stall.step
            # A user cannot cancel a clean-up, but it too is given up at the deadline.
            if is_overdue and (task.is_cancellable or task.step == CLEAN_UP):
                error = DeadlineExceeded(
                    f"the {task.kind} task has made no progress for {limit / 3600:g} hours{_cause_of(run)}",
                    where=f"task {task.id}",
                    todo="Remove the cause and start it again",
                )
                await self._stop(task, error, "deadline")

    async def check_disks(self) -> None:
        """Fail the tasks whose temporary snapshot of a volume is on disks that are running out of space."""
        runs = [run for run in self._runner.list_runs() if _holds_snapshot(run.task) and not run.task.source.filesystem]
        disks = await snapshot_space.find_short_disks(self._context, [run.task.source.volume_id for run in runs])
        async for run in cooperatively(runs):
            volume_id = run.task.source.volume_id
            if (disk := disks.get(volume_id)) is None:
                continue
            is_full = disk.used > snapshot_space.FULL
            is_stuck_on_short_disk = self._is_failing(run) and disk.used > snapshot_space.NEARLY_FULL_DISK
            is_urgent = is_full or disk.is_volume_at_risk
            if is_stuck_on_short_disk or (
                is_urgent and await snapshot_space.takes_space(self._context, volume_id, is_full=is_full)
            ):
                await self._fail_for_space(run, f"chunkserver {disk.id}", disk.used)

    async def check_stores(self) -> None:
        """Fail the backups of shared files whose file system is running out of space."""
        by_filesystem: defaultdict[str, list[TaskRun]] = defaultdict(list)
        for run in self._runner.list_runs():
            if _holds_snapshot(run.task) and run.task.source.filesystem:
                by_filesystem[run.task.source.filesystem].append(run)
        if by_filesystem:
            await gather_or_cancel(self._check_store(*each) for each in by_filesystem.items())

    async def _check_store(self, name: str, runs: Sequence[TaskRun]) -> None:
        cluster = self._context.cluster
        try:
            async with asyncio.timeout(_CHECK_TIMEOUT_SECONDS), admin_access(cluster, name) as (grant, metadata):
                stores = grant.stores(cluster)
                stores.update((await metadata.query(ROOT_INO, GetStores())).stores)
                space = await stores.space()
                used = 1 - space.room / space.limit if space and space.limit else 0.0
                is_watched = used > snapshot_space.WATCHED_STORE
                directories = (await space_usage.report(cluster, name)).directories if is_watched else {}
        except (CurveError, OSError) as error:
            log.warning("cannot find out how full a file system is; will retry", filesystem=name, error=str(error))
            return
        for run in runs:
            # The source's path is FILESYSTEM/DIRECTORY, and its size is the directory's quota.
            source = run.task.source
            directory = directories.get(source.volume_path.partition("/")[2])
            is_stuck_on_short_store = self._is_failing(run) and used > snapshot_space.NEARLY_FULL_STORE
            blocks_writes = directory is not None and snapshot_space.blocks_directory(
                directory, quota=source.size, is_store_full=used > snapshot_space.FULL
            )
            if is_stuck_on_short_store or blocks_writes:
                await self._fail_for_space(run, f"the object store of file system {name}", used)

    def _is_failing(self, run: TaskRun) -> bool:
        """Return whether a task has had an error or a late transfer, and no progress during the grace period."""
        stall = self._stalls.get(run, Stall())
        return (stall.has_failed or run.transfer_state.is_late) and stall.seconds >= _FAILING_GRACE_SECONDS

    async def _fail_for_space(self, run: TaskRun, storage: str, used: float) -> None:
        if _holds_snapshot(task := run.task):
            error = ResourceExhausted(
                f"the {task.kind} was stopped to free its snapshot, because {storage} is {used:.0%} full"
                + _cause_of(run),
                where=task.source.volume_path,
                todo="Free or add space, remove any other cause, and start it again",
            )
            await self._stop(task, error, "space")

    async def _stop(self, task: Task, error: CurveError, reason: str) -> None:
        if await self._runner.stop(task, error):
            _stopped.labels(reason).inc()
            log.error(
                "stopped a task that was stalled or whose snapshot took needed space",
                task=task.id,
                step=task.step,
                error=str(error),
            )


def _cause_of(run: TaskRun) -> str:
    return f"; it was waiting after this error: {run.waiting.what}" if run.waiting else ""
