"""One copyset as a replicated state machine: chunks, and who may write to them.

`apply` is synchronous, goes to the page cache only, and decides by replicated state alone, so that replicas never
differ; data for which only this disk has no space is `deferred`. A checkpoint makes chunk files
durable first and says so in `meta` afterwards, with the writers' table exactly as it was at its index: a newer table
would make the replay skip commands whose data is not on the disk yet.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Executor
from pathlib import Path
from typing import Any, Final, Protocol

from curve_storage.block.chunkserver.copyset import change_index, commands
from curve_storage.block.chunkserver.copyset import checkpoint as copyset_meta
from curve_storage.block.chunkserver.copyset.allocations import AllocationTable
from curve_storage.block.chunkserver.copyset.checkpoint import CopysetMeta
from curve_storage.block.chunkserver.copyset.chunk_directory import ChunkDirectory, OpenFiles
from curve_storage.block.chunkserver.copyset.deferred_writes import Change, Deferred
from curve_storage.block.chunkserver.copyset.raft_snapshot import CopysetSink, CopysetSource
from curve_storage.block.chunkserver.copyset.writer_table import DELETED, Verdict, WriterTable
from curve_storage.block.chunkserver.disk.chunk_file import ChunkFile, Handle
from curve_storage.block.chunkserver.disk.file_pool import ChunkPool
from curve_storage.block.chunkserver.disk.writeback import write_back
from curve_storage.consensus.api import Buffer, CheckpointPace, Membership, SnapshotSink, SnapshotSource
from curve_storage.errors import (
    Corruption,
    CurveError,
    DiskFailed,
    FailedPrecondition,
    Fenced,
    PermissionDenied,
    StoreReadOnly,
)
from curve_storage.replica_server.disk.errors import NO_SPACE, data_lost, disk_failed
from curve_storage.system.atomic_file import fsync_directory, write_atomic
from curve_storage.telemetry import logs
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE

_FLUSH_PER_TURN: Final = 16
log: Final = logs.get("copyset")


class DiskSpace(Protocol):
    def exhausted(self, what: str) -> StoreReadOnly:
        """Small files cannot be written for want of space: the store is read-only from now on."""
        ...


class OtherReplicas(Protocol):
    """Good copies of what this disk lacks, see `Repairer`."""

    async def repair(self, copyset: Copyset, chunk: int, blocks: Sequence[int], *, patient: bool = True) -> None: ...
    async def fetch(
        self, copyset: Copyset, chunk: int, first: int, count: int, *, patient: bool = True
    ) -> tuple[Sequence[int], Buffer]: ...


class Surroundings:
    """What all copysets of a process share. io: threads for fsync and blocking reads."""

    def __init__(
        self,
        pool: ChunkPool,
        files: OpenFiles,
        io: Executor,
        space: DiskSpace,
        on_failed: Callable[[CurveError], None],
    ) -> None:
        self.pool = pool
        self.files = files
        self.io = io
        self.space = space
        self.on_failed = on_failed
        self.crowded: set[Copyset] = set()
        """Those with deferred data."""
        self.deferring: Callable[[Copyset], None] = lambda _: None
        """Told of each change that is deferred, see `Relief`."""
        self.others: OtherReplicas | None = None
        """None until there is a network."""


class Copyset:
    """Implements consensus.api.StateMachine."""

    def __init__(self, path: Path, group: int, around: Surroundings) -> None:
        """Loads the last checkpoint of an existing directory. Raises Corruption, OSError."""
        self.group = group
        self.path = path
        self.around = around
        self.chunks = ChunkDirectory(path, group, around.pool, around.files)
        self.writers = WriterTable()
        self.allocations = AllocationTable()
        self.membership = Membership(voters=())
        self.leader = False
        self.term = 0
        self.applied = self.applied_term = 0
        self._durable = 0
        self._meta_rotten = False
        self._emptied: set[int] = set()
        self._later: list[tuple[int, int, int, int, Buffer]] = []  # writes of `apply`: chunk, volume, sn, offset, data
        self.changes = change_index.ChangeIndex()
        self.deferred = Deferred()
        self.crowded = False
        """Something is deferred."""
        self._checkpointing = asyncio.Lock()
        self.load()

    def load(self) -> None:
        meta = copyset_meta.load(self.path)
        if meta.group != self.group:
            raise Corruption(
                f"the file is of group {meta.group}", where=str(self.path), todo="The replica must be rebuilt"
            )
        self.chunks.close_all()
        self.chunks.load(meta)
        self._emptied.clear()
        self._later.clear()
        self.deferred.restore(meta.deferred)
        self._count_deferred()
        self.writers.restore(meta.writers)
        self.allocations.restore(meta.allocations)
        self.changes = change_index.load(self.path, self.group, meta.index, meta.term)
        self.applied = self._durable = meta.index
        self.applied_term = meta.term

    # ---- commands

    def durable_index(self) -> int:
        return self._durable

    def apply(self, index: int, term: int, header: bytes, payload: memoryview) -> Any:
        result = self._execute(header, payload) if header else None
        self.applied = index
        self.applied_term = term
        return result

    def settle(self) -> None:
        """The data of admitted writes go to their chunks. Their writers need not wait for it: they are in the log.
        Raises DiskFailed, Unavailable (removed)."""
        later, self._later = self._later, []
        if self.crowded:
            return self._settle_crowded(later)
        for_write, applied = self.chunks.for_write, self.applied
        changed, recent = self.changes.last, self.changes.recent
        for position, (number, volume, sn, offset, data) in enumerate(later):
            changed[number] = applied
            if recent is not None:
                recent.note(number, offset, len(data))
            chunk = for_write(number, volume, sn)
            if chunk is None or not chunk.write(offset, data):
                return self._settle_crowded(later[position:])

    # ---- without space

    def _settle_crowded(self, later: list[tuple[int, int, int, int, Buffer]]) -> None:
        for number, volume, sn, offset, data in later:
            self._change(number, Change(volume, sn, offset, len(data), data))

    def _change(self, number: int, change: Change) -> None:
        """Changes of one chunk keep their order."""
        self.changes.changed(number, self.applied + 1, change.offset, change.length)
        if number in self.deferred or not self._put(number, change):
            # The buffer may be part of a larger one.
            self.deferred.add(number, change._replace(data=change.data and bytes(change.data)))
            self._hide(number, change)
            self._count_deferred()
            self.around.deferring(self)

    def retry(self) -> bool:
        """Deferred data go to their chunks where there is space by now, what waited longest first. Returns whether
        nothing is left. Raises DiskFailed, Unavailable (removed)."""
        no_files = False
        for number in self.deferred.chunks():
            new = self.chunks.lacks_file(number)
            if not (new and no_files) and not self._retry(number):
                no_files = no_files or new
        self._count_deferred()
        return not self.crowded

    def _retry(self, number: int) -> bool:
        changes = self.deferred.of(number)
        for done, change in enumerate(changes):
            if not self._put(number, change):
                self.deferred.drop(number, done)
                for waiting in changes[done:]:
                    self._hide(number, waiting)
                return False
        self.deferred.drop(number)
        return True

    def _put(self, number: int, change: Change) -> bool:
        """False: there is no space. A chunk without a file has none for it, also when it is hollow: others may lack
        this very change."""
        chunk = self.chunks.for_write(number, change.volume, change.sn)
        if chunk is None:
            return False
        if change.data is not None:
            return chunk.write(change.offset, change.data)
        chunk.discard(change.offset, change.length)
        if chunk.blank:
            # Freed by the next checkpoint. Not here: a file of the same name made in the same interval could not
            # be told from this one after a crash.
            self._emptied.add(number)
        return True

    def _hide(self, number: int, change: Change) -> None:
        """What the chunk's file holds there is out of date."""
        chunk = self.chunks.get(number)
        if chunk is not None:
            chunk.mark_bad(change.blocks)
            self.chunks.changed(chunk)

    def forgo(self, number: int, changes: Sequence[Change], shown: int) -> None:
        """Every other replica has shown these changes: this one fetches them when it has space. Nothing happens when
        they are not all that is deferred for the chunk. shown: the log index that the others had reached."""
        if self.deferred.of(number) != tuple(changes):
            return  # newer ones came, these found their place, or the chunk was deleted
        self.deferred.drop(number)
        self.chunks.leave_to_others(number, shown, changes[0].volume)
        self._count_deferred()

    def needed(self, number: int, blocks: Collection[int]) -> int:
        """The log index that another replica must have reached for its copy of these blocks to be good here, but for
        deferred changes."""
        return self.chunks.unchanged_since(number, blocks, self.applied)

    def owner(self, number: int, wait: bool = True) -> int:
        """The volume that wrote the chunk first; 0: there is none, or it is not known here. Raises as `chunks.get`."""
        owner = self.chunks.owner(number, wait)
        if not owner and self.crowded and number in self.deferred:
            return self.deferred.of(number)[0].volume
        return owner

    def _forget(self, numbers: Sequence[int]) -> None:
        """These chunks are deleted."""
        if self.crowded:
            for number in numbers:
                self.deferred.drop(number)
            self._count_deferred()
        self.chunks.delete(numbers)
        self.changes.forget(numbers)

    def _count_deferred(self) -> None:
        self.crowded = len(self.deferred) > 0
        if self.crowded:
            self.around.crowded.add(self)
        else:
            self.around.crowded.discard(self)

    # ---- the commands

    def _execute(self, header: bytes, payload: memoryview) -> CurveError | None:
        op = commands.operation(header)
        if op == commands.WRITE:
            return self._write(header, payload)
        if op == commands.WRITEV:
            return self._write_vector(header, payload)
        self.settle()
        if op == commands.DISCARD or op == commands.DELETE:
            return self._discard(header, op)
        if op == commands.FENCE:
            volume, epoch = commands.parse_fence(header)
            known = self.writers.epoch(volume)
            self.writers.fence(volume, epoch)
            return fenced(volume, known) if epoch < known else None
        if op == commands.DELETE_VOLUME:
            volume, doomed, forgotten = commands.parse_delete_volume(header, payload)
            self._forget([chunk for chunk in doomed if not self.allocations.is_foreign(chunk, volume)])
            self.writers.delete(volume, forgotten)
            self.allocations.remove_volume(volume)
            return None
        if op == commands.ALLOCATE:
            pairs, complete = commands.parse_allocate(header, payload)
            # A request that was delayed past the deletion of its volume must not leave entries behind.
            self.allocations.add([pair for pair in pairs if self.writers.epoch(pair[1]) != DELETED], complete)
            return None
        error = commands.not_known(header)
        log.error("the replica applies nothing more", group=self.group, what=error.what, todo=error.todo)
        raise error

    def _not_allocated(self, chunk: int, volume: int, epoch: int, generation: int) -> CurveError:
        if self.writers.fenced(volume, epoch, generation):  # This includes the writer of a deleted volume.
            return fenced(volume, self.writers.epoch(volume))
        return not_allocated(chunk, volume)

    def _write(self, header: bytes, payload: memoryview) -> CurveError | None:
        meta = commands.chunk_meta(header)
        if not self.allocations.permits(meta.chunk, meta.volume):
            return self._not_allocated(meta.chunk, meta.volume, meta.epoch, meta.generation)
        verdict = self.writers.admit(meta.volume, meta.epoch, meta.generation, meta.seq, meta.low)
        if verdict is not Verdict.APPLY:
            return self._refusal(verdict, meta.volume)
        self._later.append((meta.chunk, meta.volume, meta.sn, meta.offset, payload))
        return None

    def _write_vector(self, header: bytes, payload: memoryview) -> CurveError | None:
        """Each write of the vector as if it had come alone; the first refusal is the answer for all, and its writer
        repeats them one by one."""
        meta, extents = commands.vector(header)
        volume, epoch, generation, sn, low = meta.volume, meta.epoch, meta.generation, meta.sn, meta.low
        admit, later = self.writers.admit, self._later
        refusal: CurveError | None = None
        start = 0
        for number, seq, offset, length in extents:
            end = start + length
            if not self.allocations.permits(number, volume):
                refusal = refusal or self._not_allocated(number, volume, epoch, generation)
            elif (verdict := admit(volume, epoch, generation, seq, low)) is Verdict.APPLY:
                later.append((number, volume, sn, offset, payload[start:end]))
            elif refusal is None:
                refusal = self._refusal(verdict, volume)
            start = end
        return refusal

    def _discard(self, header: bytes, op: int) -> CurveError | None:
        meta = commands.chunk_meta(header)
        if not self.allocations.permits(meta.chunk, meta.volume):
            return self._not_allocated(meta.chunk, meta.volume, meta.epoch, meta.generation)
        verdict = self.writers.admit(meta.volume, meta.epoch, meta.generation, meta.seq, meta.low)
        if verdict is not Verdict.APPLY:
            return self._refusal(verdict, meta.volume)
        whole = op == commands.DELETE or (meta.offset == 0 and meta.length == CHUNK_SIZE)
        if whole:
            self._forget((meta.chunk,))
        elif self.chunks.exists(meta.chunk) or meta.chunk in self.deferred:
            self._change(meta.chunk, Change(meta.volume, meta.sn, meta.offset, meta.length, None))
        return None

    def _still_empty(self) -> set[int]:
        found = set()
        for number in self._emptied:
            chunk = self.chunks.get(number)
            if chunk is not None and chunk.blank:
                found.add(number)
        return found

    def _refusal(self, verdict: Verdict, volume: int) -> CurveError | None:
        if verdict is Verdict.ALREADY_APPLIED:
            return None
        if verdict is Verdict.FENCED:
            return fenced(volume, self.writers.epoch(volume))
        return FailedPrecondition(
            "the request's number lies below those the writer has acknowledged",
            where=f"volume {volume}",
            todo="Drop it: it is a late duplicate",
        )

    def on_role(self, leader: bool, term: int) -> None:
        self.leader = leader
        self.term = term

    def on_membership(self, membership: Membership) -> None:
        self.membership = membership

    # ---- repair

    def is_bad(self, chunk: ChunkFile, block: int) -> bool:
        """Reads the block again and compares; blocking, for the rare moment of a repair. Raises DiskFailed."""
        offset = block * BLOCK_SIZE
        return block in chunk.bad or bool(chunk.check(offset, chunk.read_blocking(offset, BLOCK_SIZE)))

    def install(self, chunk_id: int, first: int, entries: Sequence[int], data: Buffer) -> int:
        """Puts another replica's blocks where this one's are still bad (a newer write wins). Returns how many.

        entries: one per block from `first`, 0 for an unwritten one. Raises DiskFailed, StoreReadOnly.
        """
        if chunk_id in self.chunks.hollow and not self.chunks.materialize(chunk_id):
            return 0
        chunk = self.chunks.get(chunk_id)
        if chunk is None:
            return 0
        view = memoryview(data)
        repaired = 0
        for position, entry in enumerate(entries):
            block = first + position
            if self.is_bad(chunk, block) and not (self.crowded and self.deferred.covers(chunk_id, block)):
                if not chunk.install(block, entry, view[position * BLOCK_SIZE : (position + 1) * BLOCK_SIZE]):
                    raise StoreReadOnly(
                        "there is no space for the good copy of a bad block", where=str(self.path), todo="Free space"
                    )
                repaired += 1
        if repaired:
            self.chunks.has_fetched(chunk)
        return repaired

    # ---- checkpoint

    def describe(self) -> CopysetMeta:
        """The state as of `applied`, without the chunks' content (and without those that have none)."""
        empty = self._still_empty()
        return CopysetMeta(
            group=self.group,
            index=self.applied,
            term=self.applied_term,
            chunks=[number for number in self.chunks.with_files() if number not in empty],
            hollow=sorted(self.chunks.hollow),
            since=self.chunks.since_of(sorted(self.chunks.hollow)),
            owners=[self.chunks.owner(number) for number in sorted(self.chunks.hollow)],
            unfilled=[each for each in self.chunks.unfilled() if each[0] not in empty],
            deferred=self.deferred.dump(),
            writers=self.writers.dump(),
            allocations=self.allocations.dump(),
        )

    def pace(self) -> CheckpointPace | None:
        return None

    async def checkpoint(self) -> int:
        """Raises StoreReadOnly while the file system is full, DiskFailed after any other error of the disk."""
        async with self._checkpointing:
            if self.chunks.removed:
                return self._durable  # removed while this waited for its turn
            if self.crowded:
                self.retry()
            meta = self.describe()
            if meta.index == self._durable and not self.chunks.has_dirty and not self._meta_rotten:
                return self._durable
            dirty = self.chunks.take_dirty()
            changes = self.changes.encode(self.group, meta.index, meta.term)
            try:
                await self._save(meta, changes, dirty)
            except DiskFailed as lost:
                self.around.on_failed(lost)
                raise
            except OSError as error:
                self.chunks.put_back_dirty(dirty)
                if error.errno in NO_SPACE:
                    raise self.around.space.exhausted(
                        f"the checkpoint of {self.path.name} cannot be written"
                    ) from error
                failure = disk_failed(error, self.path)
                self.around.on_failed(failure)
                raise failure from error
            self._durable = max(self._durable, meta.index)
            self._meta_rotten = False
            self.chunks.checkpointed()
            emptied = self._still_empty() - set(meta.chunks)
            self.chunks.delete(emptied)
            self.changes.forget(emptied)
            self.changes.checkpointed(learners=bool(self.membership.learners))
            self._emptied = self._still_empty()
            self.around.files.trim()
            return meta.index

    async def renew_meta(self) -> bool:
        """Writes `meta` anew when the one on the disk has rotted. Raises as `checkpoint`."""
        if self.chunks.removed:
            return False
        try:
            copyset_meta.load(self.path)
            return False
        except Corruption:
            self._meta_rotten = True
        except OSError as error:
            raise disk_failed(error, self.path) from error
        await self.checkpoint()
        return True

    async def _save(self, meta: CopysetMeta, changes: bytes, dirty: list[ChunkFile]) -> None:
        handles = await self._flush(dirty)
        encoded = copyset_meta.encode(meta)
        await asyncio.get_running_loop().run_in_executor(self.around.io, _sync, self.path, handles, changes, encoded)

    async def save_chunks(self) -> None:
        """Chunk files alone, by who holds `exchange`. Raises DiskFailed, OSError."""
        while self.chunks.has_dirty:
            handles = await self._flush(self.chunks.take_dirty())
            await asyncio.get_running_loop().run_in_executor(self.around.io, _sync_chunks, self.path, handles)

    async def _flush(self, dirty: list[ChunkFile]) -> list[Handle]:
        """Headers and tables of the chunks that are still there into the page cache; what is to be synced then."""
        handles = []
        for number, chunk in enumerate(dirty, 1):
            handle = chunk.handle
            if self.chunks.flush(chunk):
                handles.append(handle)
            if number % _FLUSH_PER_TURN == 0:
                await asyncio.sleep(0)
        return handles

    # ---- snapshots

    async def snapshot(self) -> SnapshotSource:
        if self.crowded:
            self.retry()
        return CopysetSource(self, self.describe())

    async def restore(self) -> SnapshotSink:
        return CopysetSink(self)

    @property
    def exchange(self) -> asyncio.Lock:
        """Held by a sink that exchanges the directory: no checkpoint runs meanwhile."""
        return self._checkpointing


def _sync_chunks(path: Path, handles: list[Handle]) -> None:
    """Raises DiskFailed when data was taken and could not be written."""
    try:
        for handle in handles:
            write_back(handle.fd)
            os.fdatasync(handle.fd)
    except OSError as error:
        # A lack of space too: the kernel has dropped the pages, and a second sync would find nothing to complain of.
        raise data_lost(error, path) from error


def _sync(path: Path, handles: list[Handle], changes: bytes, meta: bytes) -> None:
    """Raises DiskFailed as `_sync_chunks`, OSError for everything else."""
    _sync_chunks(path, handles)
    known = change_index.prepare(path, changes)
    # New names of chunk files become durable with the meta file's, in the same directory.
    fsync_directory(path)
    write_atomic(path / copyset_meta.FILE, meta)
    if known:
        change_index.settle(path)


def not_allocated(chunk: int, volume: int) -> PermissionDenied:
    return PermissionDenied(
        f"chunk {chunk} is not allocated to volume {volume} in this copyset",
        todo="Use only the chunks that the MDS has returned for the volume",
    )


def fenced(volume: int, epoch: int) -> Fenced:
    return Fenced(
        f"a newer writer has the volume (epoch {epoch})" if epoch else "a newer writer has the volume",
        where=f"volume {volume}",
        todo="Stop using it here; it is attached elsewhere or was opened again",
    )
