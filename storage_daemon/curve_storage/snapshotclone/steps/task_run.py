"""One execution of a task: its progress, its share of the service's limits, and its snapshot.

A *task* is the record in etcd of a backup, restore or copy, which runs as a sequence of steps. Each step gets the
`TaskRun`. Two limits apply to it:

- Each transfer of a chunk needs a *transfer slot*, and is subject to the rate limit. Each instance has its own.
- A backup needs an *upload slot* for as long as it buffers data. Its *turn* with the slot normally lasts until it is
  complete. A long backup may have to give way after it has recorded its progress in the backup target as a
  *checkpoint*. A few *spare* slots are only for stuck backups.

A backup or copy reads from a snapshot. Unless the request names one, the task has a *temporary* snapshot, which it
deletes afterwards. The CSI driver may have taken (*reserved*) that snapshot in advance.

One instance of the service runs all tasks. It can hand single transfers to the other instances, its *peers*.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import aclosing, asynccontextmanager, suppress
from typing import Any

from msgspec.structs import replace

from curve_storage.aio.backoff import Backoff
from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.block.client.snapshot_reader import SnapshotReader
from curve_storage.errors import CurveError, FailedPrecondition
from curve_storage.model.lost_ranges import LostRanges
from curve_storage.model.snapshot_space import TASK_LABEL
from curve_storage.proto import mds_pb2, snapshots_pb2
from curve_storage.snapshotclone.state.restore_holds import Restore
from curve_storage.snapshotclone.state.tasks import Task, TaskError
from curve_storage.snapshotclone.steps.context import IO_TIMEOUT_SECONDS, TermContext
from curve_storage.snapshotclone.steps.peers import Peer
from curve_storage.snapshotclone.steps.slots import HeldSlot, Rank, TransferState
from curve_storage.snapshotclone.store.backup_reader import BackupReader, PageCache
from curve_storage.telemetry import logs, metrics

SAVE_INTERVAL_SECONDS = 1.0
FAILING_TURN_SECONDS = 60.0
"""How long a backup may repeat one request in its slot while other backups wait for a slot."""
CHECKPOINTS_PER_TURN = 5
"""Whenever a backup has written this many checkpoints, it falls behind those that have uploaded for less time."""
MAX_LISTED_PROBLEMS = 500
_transferred = metrics.counter(
    "curve_snapshotclone_transferred_bytes_total", "Data that tasks have transferred, uncompressed", ("kind",)
)
log = logs.get("snapshotclone")


class TurnEnded(Exception):
    """A backup must free its upload slot and its memory, and continue from its checkpoint in its next turn."""


def _check_not_rescued(task: Task, snapshot: snapshots_pb2.Snapshot, where: str) -> None:
    """Raise FailedPrecondition if the snapshot has been through a rescue, which can lose writes, during the task.

    Each rescue gives the volume a new `rescued_epoch`, and the task has the one from its beginning.
    """
    if snapshot.predates_rescue and snapshot.rescued_epoch != task.rescued_epoch:
        raise FailedPrecondition(
            "cannot finish reading the snapshot: it may have lost writes in a rescue since the task began",
            where=where,
            todo="Check the volume, and then start a new backup or copy",
        )


class TaskRun:
    """A task in execution. `waiting` is the error because of which its current step is being retried."""

    def __init__(self, context: TermContext, task: Task) -> None:
        self.context = context
        self.task = task
        self.waiting: TaskError | None = None
        self.fetch: Callable[[int, int], Awaitable[str]] | None = None
        """Set by an instant restore, whose volume is already in use: restores the range that a read needs."""
        self.lost_uploads = 0
        """How often the backup target has lost objects that this run had uploaded."""
        self.transfer_state = TransferState(is_urgent=task.kind in ("restore", "copy", "clone"))
        self._upload_slot: HeldSlot | None = None
        self._checkpoints = 0
        self._saved_at = context.clock.monotonic()

    async def save(self, **changes: Any) -> None:
        self._saved_at = self.context.clock.monotonic()
        await self.context.table.put(replace(self.task, **changes))
        # Concurrent transfers may have made progress in the meantime.
        self.task = replace(self.task, **changes)

    async def advance(self, done_bytes: int, **changes: Any) -> None:
        """Add to the task's progress, and store it now and then."""
        self.task = replace(self.task, done_bytes=self.task.done_bytes + done_bytes, **changes)
        self.waiting = None
        if self.context.clock.monotonic() - self._saved_at >= SAVE_INTERVAL_SECONDS:
            await self.save()

    def report_problem(self, problem: str) -> None:
        """Record something that is damaged or missing. The task lists the first ones, and the log has all."""
        if problem not in (problems := self.task.problems):
            log.warning("a backup is damaged", task=self.task.id, backup=self.task.source.id, problem=problem)
            problems = (*problems, problem[:300])[:MAX_LISTED_PROBLEMS]
            self.task = replace(self.task, problems=problems, problem_count=self.task.problem_count + 1)

    def report_lost(self, lost: LostRanges) -> None:
        """Record blocks that the task's result lacks, because they could not be read from the original volume."""
        for each in lost.ranges:
            self.report_problem(f"bytes {each.start} to {each.stop - 1}: no replica in the original volume was intact")
        if lost:
            source = self.task.source
            all_lost = LostRanges.parse(source.lost_ranges) | lost
            self.task = replace(self.task, source=replace(source, lost_ranges=str(all_lost)))

    async def with_retries[T](self, request: Callable[..., Awaitable[T]], *arguments: Any) -> T:
        """Repeat a request to the backup store while its error is retryable, so that the step keeps its work.

        A backup whose request fails leaves its upload slot to a healthy one, by moving to a spare slot if one is free.
        If other backups are still queued after FAILING_TURN_SECONDS, this raises the error. That ends the turn, and the
        backup later continues from its checkpoint.
        """
        clock = self.context.clock
        backoff = Backoff(0.2, 30.0)
        began = clock.monotonic()
        while True:
            try:
                result = await request(*arguments)
            except CurveError as error:
                if not error.retryable:
                    raise
                self.waiting = TaskError.of(error)
                if self._upload_slot is not None:
                    self._upload_slot.move_to_spare()
                    # Spare slots are limited too, so the turn must end in time whether or not the move has succeeded.
                    if self.context.uploads.queued and clock.monotonic() >= began + FAILING_TURN_SECONDS:
                        raise
                log.warning("a request to the backup target failed; will retry", task=self.task.id, error=str(error))
                await asyncio.sleep(backoff.next())
            else:
                self.waiting = None
                return result

    @asynccontextmanager
    async def upload_turn(self) -> AsyncIterator[None]:
        """Hold an upload slot for one turn. Backups that are retrying after an error queue separately from the rest."""
        async with self.context.uploads.hold(lambda: self.waiting is not None, self._upload_rank) as slot:
            self._upload_slot = slot
            try:
                yield
            finally:
                self._upload_slot = None

    @property
    def _upload_rank(self) -> Rank:
        """The place in the queue for upload slots: backups with the fewest checkpoints first, then the oldest."""
        return self._checkpoints // CHECKPOINTS_PER_TURN, self.task.created_ms

    def count_checkpoint(self) -> None:
        """Note that the backup has recorded new progress. Raise TurnEnded if it must now give way to another."""
        self._checkpoints += 1
        if self._upload_slot and self.context.uploads.should_give_up(self._upload_slot, self._upload_rank):
            raise TurnEnded

    @asynccontextmanager
    async def within_limits(self, size: int) -> AsyncIterator[None]:
        """Wait until the limits on rate and memory allow the transfer of a chunk of `size` bytes, and count it."""
        context = self.context
        async with context.transfers.hold(
            self.transfer_state, lambda: context.rate_limit.take(size, context.clock.monotonic())
        ):
            yield
        _transferred.labels(self.task.kind).inc(size)

    def charge(self, size: int) -> None:
        """Count bytes that were not known when their transfer began. The following transfers wait for them."""
        self.context.rate_limit.take(size, self.context.clock.monotonic())
        _transferred.labels(self.task.kind).inc(size)

    async def share[T](
        self, size: int, *, here: Callable[[], Awaitable[T]], on_peer: Callable[[Peer], Awaitable[T]] | None
    ) -> T:
        """Transfer `size` bytes with `here` or `on_peer`, depending on which instance has the least to do.

        Without `on_peer`, it always runs `here`. If a peer fails, it is repeated `here`, so a task sees only the errors
        of this instance.
        """
        peers = self.context.peers
        peer = peers.choose() if on_peer else None
        if on_peer and peer:
            with suppress(CurveError):
                result = await on_peer(peer)
                peers.completed += 1
                _transferred.labels(self.task.kind).inc(size)
                return result
        peers.own_load += 1
        try:
            return await here()
        except CurveError:
            # A peer is suspended when its transfer fails. The transfer has failed here too, so the cause lies with the
            # task or the storage, and the peer can serve other tasks again.
            if peer:
                peer.end_suspension()
            raise
        finally:
            peers.own_load -= 1

    async def transfer(
        self,
        remaining: Mapping[int, int],
        total_bytes: int,
        move: Callable[[int], Awaitable[None]],
    ) -> None:
        """Call `move` for chunks within the limits on rate and memory, and record the progress.

        `remaining` has the bytes of data in each chunk, by chunk index. The rest of `total_bytes` counts as done.
        """
        indexes = sorted(remaining)
        width = self.context.config.parallel_chunks
        done = total_bytes - sum(remaining.values())

        async def move_limited(index: int) -> None:
            async with self.within_limits(remaining[index]):
                await move(index)

        # This save also stops an instance that has lost its leadership before it writes any data. The cursor, before
        # which all chunks are done, must not be beyond the first remaining chunk.
        await self.save(done_bytes=done, total_bytes=total_bytes, cursor=min([self.task.cursor, *indexes[:1]]))
        for start in range(0, len(indexes), width):
            batch = indexes[start : start + width]
            await gather_or_cancel(map(move_limited, batch))
            await self.advance(sum(remaining[index] for index in batch), cursor=batch[-1] + 1)

    @property
    def snapshot_name(self) -> str:
        """The name of the snapshot that the task was given or that was reserved for it, or else of its own one."""
        return self.task.snapshot or f"snapshotclone-{self.task.id}"

    async def take_snapshot(self) -> None:
        """Take the task's temporary snapshot, unless the task already has a snapshot."""
        source = self.task.source
        # `sn` is the number of the snapshot, and is 0 until there is one.
        if source.sn:
            return
        request = snapshots_pb2.CreateRequest(
            volumes=[mds_pb2.VolumeRef(id=source.volume_id)],
            name=self.snapshot_name,
            labels={TASK_LABEL: self.task.id},
            # This permits the snapshot even if those of the volume have reached their limit on space.
            for_backup=self.task.kind == "backup",
        )
        snapshot = (await self.context.mds.snapshots.Create(request)).snapshots[0]
        await self.save(source=replace(source, sn=snapshot.sn, size=snapshot.size, created_ms=snapshot.created_ms))

    async def delete_temporary_snapshot(self) -> None:
        if self.task.temporary_snapshot:
            await self.context.delete_snapshot(self.task.source.volume_id, self.snapshot_name)

    async def open_backup(self, cache: PageCache | None = None) -> BackupReader:
        """Open the backup that the task reads. Raise NotFound or one of `repository.UNREADABLE`.

        From then on, a restore does not need the backup to exist (see `restore_holds`).
        """
        context = self.context
        if self.task.kind != "restore":
            return await BackupReader.open(context.repository, self.task.source.id, cache)
        reader = BackupReader(context.repository, await context.holds.read_index(Restore.of(self.task)), cache)
        if self.task.partial:
            # This waits once for all missing packs, where reading would wait for each in turn.
            await reader.find_suspect_packs()
        return reader

    @asynccontextmanager
    async def open_snapshot(self) -> AsyncIterator[SnapshotReader]:
        """Open the task's snapshot. Raise FailedPrecondition if a rescue has affected it before it is closed."""
        source = self.task.source
        reference = snapshots_pb2.SnapshotRef(volume=mds_pb2.VolumeRef(id=source.volume_id), sn=source.sn)
        reader = await SnapshotReader.open(self.context.cluster, reference, timeout=IO_TIMEOUT_SECONDS)
        async with aclosing(reader):
            _check_not_rescued(self.task, reader.snapshot, reader.where)
            yield reader
            _check_not_rescued(self.task, await reader.describe_again(), reader.where)
