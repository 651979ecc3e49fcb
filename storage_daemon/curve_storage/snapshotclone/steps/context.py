"""What the steps of all tasks share: connections, the rate limit, and access to the source snapshot.

A *task* is a backup, restore or copy that runs as a sequence of steps. One instance of the service is *active*, and
runs all tasks. `TermContext` lasts for one such period of leadership, and `TaskRun` for one execution of a task.

Two limits apply to a task. Each transfer of data needs a *transfer slot* and is subject to the rate limit. A backup
also needs an *upload slot* for as long as it buffers data. It holds that for one *turn*, which ends when it stores a
*checkpoint*, the record of its progress in the backup target. See `slots` for how stuck work gives way.

A backup or copy reads from a snapshot. Unless the request names one, the task has a *temporary* snapshot, which it
deletes afterwards. To back up several volumes as of one instant, the CSI driver takes their temporary snapshots
together, before the tasks exist. Such a snapshot is *reserved* for its backup.

An *instant restore* makes its volume usable first, and copies the data afterwards. A read of data that has not been
copied yet waits for a *fetch* from the backup. A backup stores its data in objects called *packs*, and lists it in
*pages*.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import aclosing, asynccontextmanager, suppress
from typing import Any, TypeVar
from weakref import WeakValueDictionary

from msgspec.structs import replace

from curve_storage.aio.backoff import Backoff
from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.block.client.snapshot_reader import ChunkChange, SnapshotReader
from curve_storage.client.backups import RESERVED_LABEL
from curve_storage.client.cluster import Cluster
from curve_storage.client.token_bucket import TokenBucket
from curve_storage.crypto.encryption import KeyWrapper, Sealer
from curve_storage.errors import CurveError, NoBackupStore, NotFound, Unavailable
from curve_storage.proto import mds_pb2, snapshots_pb2
from curve_storage.snapshotclone.config import SnapshotCloneConfig
from curve_storage.snapshotclone.state.tasks import Task, TaskError, TaskTable
from curve_storage.snapshotclone.state.verifications import Verifications
from curve_storage.snapshotclone.steps.slots import Slots, TransferSlots, TransferState
from curve_storage.snapshotclone.store.backup_reader import PageCache
from curve_storage.snapshotclone.store.format import Index
from curve_storage.snapshotclone.store.repository import Repository
from curve_storage.telemetry import logs, metrics
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE

T = TypeVar("T")
TASK_LABEL = "snapshotclone.task"
"""The label that marks a temporary snapshot. Its value is the ID of the task."""
RESERVATION_SECONDS = 3600.0
"""How long a snapshot that the CSI driver has taken in advance for a backup is kept if that backup never starts."""
IO_TIMEOUT_SECONDS = 60.0
SAVE_INTERVAL_SECONDS = 1.0
MAX_UPLOADS = 4
"""The number of backups that may buffer packs in memory at a time. Each frees its slot after every checkpoint."""
FAILING_TURN_SECONDS = 60.0
"""How long a backup may repeat one request in its slot while other backups wait for a slot."""
MAX_LISTED_PROBLEMS = 500
MAX_FETCHES = 16
"""The number of concurrent downloads for reads that wait for an instant restore. They ignore the rate limit."""
SHARED_PAGES = 128
"""The number of pages that all instant restores together keep in memory."""

_transferred = metrics.counter(
    "curve_snapshotclone_transferred_bytes_total", "Data that tasks have transferred, uncompressed", ("kind",)
)
log = logs.get("snapshotclone")


def no_store_error() -> NoBackupStore:
    return NoBackupStore(
        "no store is configured for backups",
        todo="Set spec.backup of the CurveCluster, or `store` in the snapshotclone configuration",
    )


class TermContext:
    """The connections, limits and task records that all tasks share while this instance is the active one.

    `term` numbers that period of leadership, and is higher for every later one.
    """

    def __init__(
        self, config: SnapshotCloneConfig, cluster: Cluster, table: TaskTable, repository: Repository | None, term: int
    ) -> None:
        self.config = config
        self.cluster = cluster
        self.mds = cluster.mds
        self.clock = cluster.clock
        self.table = table
        self.term = term
        self.verifications = Verifications(table)
        self.transfers = TransferSlots(config.parallel_chunks)
        # Failing backups must leave the MAX_UPLOADS normal slots to healthy ones, but still need a slot for their
        # buffers. A backup that fails during its turn moves to a spare slot. If none is free, it stays where it is.
        # Backups that are failing when their turn begins share the one retry slot, and take no normal one.
        self.uploads = Slots(MAX_UPLOADS, spare=2, retry=1)
        self.rate_limit = TokenBucket(config.bytes_per_second, self.clock.monotonic())
        self.fetches = TransferSlots(MAX_FETCHES)
        self.pages = PageCache(SHARED_PAGES)
        self.waiting_reads = 0
        """The number of reads that are waiting for an instant restore. Background copies slow down for them."""
        self.fetched_at = float("-inf")
        """The monotonic time at which such a read last stopped waiting."""
        self._repository = repository
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    @property
    def repository(self) -> Repository:
        if self._repository is None:
            raise no_store_error()
        return self._repository

    def lock(self, key: str) -> asyncio.Lock:
        """Return the lock with this name. It exists only while somebody uses it."""
        return self._locks.setdefault(key, asyncio.Lock())

    async def get_volume(self, reference: mds_pb2.VolumeRef) -> mds_pb2.Volume:
        reply = await self.mds.namespace.GetVolume(mds_pb2.GetVolumeRequest(volume=reference))
        volume: mds_pb2.Volume = reply.volume
        return volume

    async def get_cluster_id(self) -> str:
        return str((await self.mds.admin.GetStatus(mds_pb2.Empty())).cluster_id)

    async def get_accepted_sealer(self) -> Sealer:
        """Return the `Sealer` that encrypts a new backup, after checking that the MDS accepts its active key.

        The active key is the one that the keyring selects for new data. The MDS has its own copy of the keyring, and
        names the only key that may be used, or has no say if it has no keyring. Use the returned `Sealer` instead of
        the repository's, which may change after the check.

        Raises:
            Unavailable: The MDS has not accepted the active key, which may have leaked or may be discarded.
        """
        sealer = self.repository.sealer
        if name := sealer.active_key:
            uses = await self.mds.admin.ListKeys(mds_pb2.Empty())
            fingerprint = KeyWrapper(sealer.keyring).fingerprint(name)
            if uses.HasField("accepted_key") and uses.accepted_key != fingerprint:
                raise Unavailable(
                    f"cannot encrypt the backup: the MDS does not accept the service's active key {name!r}",
                    todo="After a rotation, wait a minute. Otherwise, correct the keyring as `curve status` says, and "
                    "give the MDS and the snapshotclone service the same one",
                )
        return sealer

    async def write_checkpoint(self, index: Index) -> None:
        """Record in the backup target what a running backup has uploaded so far, so that a retry can continue.

        The record contains the keys of the backup's data, so this raises Unavailable if the MDS does not accept the
        active encryption key.
        """
        await self.repository.write_checkpoint(index, await self.get_accepted_sealer())

    async def is_orphaned(self, labels: Mapping[str, str]) -> bool:
        """Return whether a snapshot with these labels is a temporary one whose task no longer exists.

        Task records are not part of a metadata backup, so a restore can leave such a snapshot without its task.
        """
        if TASK_LABEL not in labels or labels[TASK_LABEL] in self.table.tasks:
            return False
        # An instance that has lost its leadership does not know the tasks of its successor. It raises here.
        await self.table.confirm_leadership()
        return True

    async def is_abandoned(self, snapshot: snapshots_pb2.Snapshot) -> bool:
        """Return whether a snapshot was reserved for a backup that has not started in time, or whose task was lost."""
        # The absolute value also lets a snapshot expire whose time is in the future because of a wrong clock.
        age = abs(self.clock.wall() - snapshot.created_ms / 1000)
        if RESERVED_LABEL not in snapshot.labels or age < RESERVATION_SECONDS:
            return False
        await self.table.confirm_leadership()
        # Only the active instance knows all tasks. A task that adopts a reserved snapshot records its name.
        return not any(task.snapshot == snapshot.name and not task.ended for task in self.table.tasks.values())

    async def delete_snapshot(self, volume_id: int, name: str) -> None:
        reference = snapshots_pb2.SnapshotRef(volume=mds_pb2.VolumeRef(id=volume_id), name=name)
        with suppress(NotFound):
            await self.mds.snapshots.Delete(snapshots_pb2.DeleteRequest(snapshot=reference))


class TaskRun:
    """A task in execution. `waiting` is the error because of which its current step is being retried."""

    def __init__(self, context: TermContext, task: Task) -> None:
        self.context = context
        self.task = task
        self.waiting: TaskError | None = None
        self.fetch: Callable[[int, int], Awaitable[str]] | None = None
        """Serves reads while an instant restore is copying. See `Restorer.fetch`."""
        self.lost_uploads = 0
        """How often the backup target has lost objects that this run had uploaded."""
        self.transfer_state = TransferState(is_urgent=task.kind in ("restore", "copy", "clone"))
        self._leave_turn: Callable[[], bool] | None = None
        """While the task holds an upload slot, frees that slot for others by moving the task to a spare one."""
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

    async def with_retries(self, request: Callable[..., Awaitable[T]], *arguments: Any) -> T:
        """Repeat a request to the backup store while its error is retryable, so that the step keeps its work.

        A backup that holds up others raises the error after FAILING_TURN_SECONDS, and continues from its checkpoint.
        """
        clock = self.context.clock
        backoff = Backoff(0.2, 30.0)
        turn_ends = clock.monotonic() + FAILING_TURN_SECONDS
        while True:
            try:
                result = await request(*arguments)
            except CurveError as error:
                if not error.retryable:
                    raise
                self.waiting = TaskError.of(error)
                if self._leave_turn is not None:
                    # Move to a spare slot if one is free. The turn goes on, and in either case occupies a slot that
                    # another backup may need. So if any is waiting, end the turn in time by raising the error.
                    self._leave_turn()
                    if self.context.uploads.queued and clock.monotonic() >= turn_ends:
                        raise
                log.warning("a request to the backup target failed; will retry", task=self.task.id, error=str(error))
                await asyncio.sleep(backoff.next())
            else:
                self.waiting = None
                return result

    @asynccontextmanager
    async def upload_turn(self) -> AsyncIterator[None]:
        """Hold an upload slot for one turn: the retry slot if the backup is `waiting` after an error, or a normal one.

        During the turn, `_leave_turn` is the function that tries to exchange a normal slot for a spare one.
        """
        async with self.context.uploads.hold(lambda: self.waiting is not None) as self._leave_turn:
            try:
                yield
            finally:
                self._leave_turn = None

    @asynccontextmanager
    async def within_limits(self, size: int) -> AsyncIterator[None]:
        """Wait until the limits on rate and memory allow the transfer of a chunk of `size` bytes, and count it."""
        context = self.context
        async with context.transfers.hold(
            self.transfer_state, lambda: context.rate_limit.take(size, context.clock.monotonic())
        ):
            yield
        _transferred.labels(self.task.kind).inc(size)

    async def transfer(
        self,
        remaining: Mapping[int, int],
        total_bytes: int,
        move: Callable[[int], Awaitable[None]],
        later_bytes: int = 0,
    ) -> None:
        """Call `move` for chunks within the limits on rate and memory, and record the progress.

        `remaining` has the bytes of data in each chunk, by chunk index. The rest of `total_bytes` counts as done,
        except for the `later_bytes` that further calls will transfer.
        """
        indexes = sorted(remaining)
        width = self.context.config.parallel_chunks
        done = total_bytes - later_bytes - sum(remaining.values())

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
    def temporary_snapshot_name(self) -> str:
        # The name is that of the reserved snapshot, if the task has one.
        return self.task.snapshot or f"snapshotclone-{self.task.id}"

    async def take_snapshot(self) -> None:
        """Take the task's temporary snapshot, unless the task already has a snapshot."""
        source = self.task.source
        # `sn` is the number of the snapshot, and is 0 until there is one.
        if source.sn:
            return
        request = snapshots_pb2.CreateRequest(
            volumes=[mds_pb2.VolumeRef(id=source.volume_id)],
            name=self.temporary_snapshot_name,
            labels={TASK_LABEL: self.task.id},
            # This permits the snapshot even if those of the volume have reached their limit on space.
            for_backup=self.task.kind == "backup",
        )
        snapshot = (await self.context.mds.snapshots.Create(request)).snapshots[0]
        await self.save(source=replace(source, sn=snapshot.sn, size=snapshot.size, created_ms=snapshot.created_ms))

    async def delete_temporary_snapshot(self) -> None:
        if self.task.temporary_snapshot:
            await self.context.delete_snapshot(self.task.source.volume_id, self.temporary_snapshot_name)

    async def open_snapshot(self) -> aclosing[SnapshotReader]:
        source = self.task.source
        reference = snapshots_pb2.SnapshotRef(volume=mds_pb2.VolumeRef(id=source.volume_id), sn=source.sn)
        return aclosing(await SnapshotReader.open(self.context.cluster, reference, timeout=IO_TIMEOUT_SECONDS))


def data_bytes(chunk: ChunkChange) -> int:
    return chunk.bitmap.bit_count() * BLOCK_SIZE


def written_start(bitmap: int) -> int:
    """Return the offset in bytes of the first block in a bitmap of written blocks, which must not be empty."""
    lowest_bit = bitmap & -bitmap
    return (lowest_bit.bit_length() - 1) * BLOCK_SIZE


def written_end(bitmap: int) -> int:
    """Return the offset in bytes at which the last block in a bitmap of written blocks ends."""
    return bitmap.bit_length() * BLOCK_SIZE


async def read_chunk(reader: SnapshotReader, chunk: ChunkChange) -> bytes:
    """Return a chunk's content up to the end of its last written block."""
    start = written_start(chunk.bitmap)
    end = written_end(chunk.bitmap)
    return bytes(start) + await reader.read(chunk.index * CHUNK_SIZE + start, end - start)
