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

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from curve_storage.aio.pacing import cooperatively
from curve_storage.aio.repeat import repeat
from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.errors import CurveError, DeadlineExceeded, NotFound, ResourceExhausted
from curve_storage.fs.admin import space as space_usage
from curve_storage.fs.admin.lifecycle import admin_access
from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.space import DirectorySpace
from curve_storage.fs.protocol.requests.stores import GetStores
from curve_storage.proto import mds_pb2
from curve_storage.snapshotclone.state.tasks import CLEAN_UP, Task
from curve_storage.snapshotclone.steps.context import TaskRun, TermContext
from curve_storage.snapshotclone.tasks.runner import TaskRunner
from curve_storage.telemetry import logs, metrics

ROUND_SECONDS = 5.0
RESTORE_DEADLINE_FACTOR = 4
"""A restore holds no snapshot and has more to lose, so it may wait this many times as long."""
NEARLY_FULL_DISK = 0.9
"""The used fraction of a disk above which a failing task must free its snapshot."""
_WATCHED_DISK = 0.8
"""The MDS reports no volume as at risk while all disks are emptier than this."""
NEARLY_FULL_STORE = 0.85
"""The same as NEARLY_FULL_DISK, for a file system's object store."""
_WATCHED_STORE = 0.83
"""The used fraction of an object store above which the space of its directories is examined.

From NEARLY_FULL_STORE on, the metaservers refuse the writes of a directory that exceeds its quota together with its
snapshots. This lower value leaves time to free the snapshot before that.
"""
FULL = 0.98
"""The used fraction above which even a task that makes progress must free its snapshot."""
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


@dataclass(frozen=True)
class ShortDisk:
    """The fullest disk that stores part of a volume, when that disk is short of space.

    `used` is a fraction. `is_volume_at_risk` means that the MDS will soon block the volume's writes.
    """

    id: int
    used: float
    is_volume_at_risk: bool


async def find_short_disks(context: TermContext, volumes: Sequence[int]) -> dict[int, ShortDisk]:
    """Return the fullest disk of each of these volumes that has a disk with little free space."""
    if not volumes:
        return {}
    listed = (await context.mds.topology.ListChunkServers(mds_pb2.ListChunkServersRequest())).chunkservers
    disks = [each for each in listed if _used_fraction(each) > _WATCHED_DISK]
    if not disks:
        return {}
    placement = await context.mds.topology.GetPlacement(mds_pb2.Empty())
    # A replica set stands for all copysets with the same members. Both a disk and a volume are described by a bitmap
    # of the sets that they are part of or use, so a disk stores part of a volume if the two bitmaps overlap.
    sets_of_disk = defaultdict[int, int](int)
    async for position, replica_set in cooperatively(enumerate(placement.replica_sets)):
        for member in replica_set.members:
            sets_of_disk[member] |= 1 << position
    at_risk = set(placement.volumes_at_risk)
    found = {}
    disks.sort(key=_used_fraction, reverse=True)
    async for volume in cooperatively(volumes):
        sets_of_volume = int.from_bytes(placement.volumes.get(volume, b""), "little")
        if (disk := next((each for each in disks if sets_of_disk[each.id] & sets_of_volume), None)) is not None:
            found[volume] = ShortDisk(disk.id, _used_fraction(disk), volume in at_risk)
    return found


async def takes_space(context: TermContext, volume_id: int, *, is_full: bool) -> bool:
    """Return whether a snapshot of a volume can be in the way of writes.

    It can if the volume is open, because it then grows. On a full disk (`is_full`), it also can if the volume's
    snapshots already hold space of their own. Otherwise, deleting it would gain nothing.
    """
    try:
        volume = await context.get_volume(mds_pb2.VolumeRef(id=volume_id))
    except NotFound:
        return False
    return bool(volume.open_sessions or (is_full and volume.space.held))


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
        completed = self._completed
        self._completed = self._context.transfers.completed
        self._stalls = {run: self._stalls.get(run) or Stall() for run in self._runner.list_runs()}
        others_move = completed != self._completed
        for run, stall in self._stalls.items():
            stall.update(run.task, is_waiting=run.waiting is not None, others_move=others_move)
        for run, stall in self._stalls.items():
            task = run.task
            limit = self._context.config.task_deadline * (RESTORE_DEADLINE_FACTOR if task.kind == "restore" else 1)
            # The task may have moved on while an earlier one was being stopped. A clean-up cannot be cancelled by a
            # user, but is given up at the deadline too.
            if stall.seconds >= limit and task.step == stall.step and (task.is_cancellable or task.step == CLEAN_UP):
                error = DeadlineExceeded(
                    f"the {task.kind} task has made no progress for {limit / 3600:g} hours{_cause_of(run)}",
                    where=f"task {task.id}",
                    todo="Remove the cause and start it again",
                )
                await self._stop(task, error, "deadline")

    async def check_disks(self) -> None:
        """Fail the tasks whose temporary snapshot of a volume is on disks that are running out of space."""
        runs = [run for run in self._runner.list_runs() if _holds_snapshot(run.task) and not run.task.source.filesystem]
        disks = await find_short_disks(self._context, [run.task.source.volume_id for run in runs])
        async for run in cooperatively(runs):
            volume_id = run.task.source.volume_id
            if (disk := disks.get(volume_id)) is None:
                continue
            is_full = disk.used > FULL
            is_stuck_on_short_disk = self._is_failing(run) and disk.used > NEARLY_FULL_DISK
            is_urgent = is_full or disk.is_volume_at_risk
            if is_stuck_on_short_disk or (is_urgent and await takes_space(self._context, volume_id, is_full=is_full)):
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
                directories = (await space_usage.report(cluster, name)).directories if used > _WATCHED_STORE else {}
        except (CurveError, OSError) as error:
            log.warning("cannot find out how full a file system is; will retry", filesystem=name, error=str(error))
            return
        for run in runs:
            # The part of the path after the file system's name is the name of the quota directory, and the `size` of
            # such a source is its quota, or 0 if it has none.
            directory = directories.get(run.task.source.volume_path.partition("/")[2])
            if (self._is_failing(run) and used > NEARLY_FULL_STORE) or (
                directory and _is_in_the_way(directory, run.task.source.size, is_full=used > FULL)
            ):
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


def _is_in_the_way(directory: DirectorySpace, quota: int, *, is_full: bool) -> bool:
    """Return whether a backup's snapshot can cost a quota directory its writes. That of an idle one cannot."""
    # The directory's files refer to four kinds of bytes: readable (`live`), overwritten (`hidden`), in the `trash`, and
    # deleted (`unlinked`). Of these, `shared` bytes are also in snapshots or clones, and `borrowed` ones belong to the
    # directory that this one was cloned from. Any further bytes must have been written since the snapshot.
    usage = directory.usage
    in_snapshots = usage.shared + usage.borrowed
    is_written = usage.live + usage.hidden + usage.trash + usage.unlinked > in_snapshots
    if is_full:
        # On a full store, any file data that only snapshots keep is worth freeing. `held_bytes` is that data plus
        # `snapshot_metadata`.
        return is_written or bool(usage.held_bytes > usage.snapshot_metadata)
    # Predict whether the metaservers will refuse its writes (`refused` means that they already do). They add up:
    #
    #     live - borrowed   The readable data, less what is charged to the source of the clone.
    #     held              The data that only snapshots refer to, without their metadata.
    #     min(...)          The overwritten data and trash that cannot be freed, which is at most what snapshots have.
    #
    # `unlinked` data is collected soon, and then counts as `held` if a snapshot refers to it.
    kept = usage.live - usage.borrowed + usage.held + min(usage.hidden + usage.trash, in_snapshots)
    return is_written and (directory.refused or 0 < quota < kept)


def _used_fraction(disk: mds_pb2.ChunkServer) -> float:
    if disk.online != mds_pb2.ONLINE_STATE_ONLINE or not disk.capacity:
        return 0.0
    return 1.0 if disk.disk == mds_pb2.DISK_STATE_FULL else disk.used / disk.capacity


def _cause_of(run: TaskRun) -> str:
    return f"; it was waiting after this error: {run.waiting.what}" if run.waiting else ""
