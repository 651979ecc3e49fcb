"""One replica of a copyset, as the state machine that Raft drives: it applies entries and takes checkpoints.

The replica has two halves. `ReplicatedState` has the tables that decide whether a command is allowed, and is the same
on every replica. The base class `ReplicaFiles` carries the allowed changes out in the local chunk files (`chunks`),
but only in the page cache. If the disk is full, it keeps them in memory as *deferred writes*.

A *checkpoint* first makes the changed (*dirty*) chunk files durable, and then writes the file `meta` with the tables
and the list of chunks. After a crash, the log is replayed from there. `meta` must have the tables exactly as they were
at its log index. With a newer table of writers, the replay would skip commands as duplicates although their data is not
on the disk.

An *external payload* is the data of a large write that is stored in the chunk file instead of the write-ahead log. A
*bad* block is corrupt or absent on this replica, and a *missing* chunk has no file here. Both are fetched from peers.

A peer may have applied more of the log, so a fetch can put the files ahead of this replica's tables. Two kinds of read
must notice that. This module only keeps the values that they compare:

- A read of a chunk with snapshots (`layered_read`) could look for a block in the wrong file. If `fetches` differs from
  `confirmed_fetches`, it waits until all committed entries are applied, and then raises `confirmed_fetches`.
- A client that reads from a follower sends the `stamp` that it learned before it got its read index from the leader.
  `replica_read_handlers` returns no data if the stamp has changed, because that index may be too old for the files.

`_emptied`, of the base class, has the chunks that discards have emptied. `_still_empty` returns those that have not
been written since. `checkpoint.CopysetMeta` explains the tables.
"""

import asyncio
from collections.abc import Callable, Sequence
from concurrent.futures import Executor
from pathlib import Path
from typing import Any, Final, Protocol

from curve_storage.aio.tasks import finish_despite_cancellation
from curve_storage.block.chunkserver.copyset import change_index
from curve_storage.block.chunkserver.copyset import checkpoint as copyset_meta
from curve_storage.block.chunkserver.copyset.checkpoint import CopysetMeta
from curve_storage.block.chunkserver.copyset.chunk_directory import ChunkDirectory
from curve_storage.block.chunkserver.copyset.external_payloads import ExternalPayloads
from curve_storage.block.chunkserver.copyset.file_opener import FileOpener
from curve_storage.block.chunkserver.copyset.file_supply import FileSupply
from curve_storage.block.chunkserver.copyset.open_files import OpenFiles
from curve_storage.block.chunkserver.copyset.replica_files import ReplicaFiles
from curve_storage.block.chunkserver.copyset.replicated_state import ReplicatedState
from curve_storage.block.chunkserver.disk.block_bitmap import block_runs
from curve_storage.block.chunkserver.disk.checked_read import read_checked
from curve_storage.block.chunkserver.disk.chunk_file import BLOCKS, ChunkFile, UnsyncedFile
from curve_storage.block.chunkserver.disk.file_pool import ChunkPool
from curve_storage.block.chunkserver.disk.threads import DiskThreads
from curve_storage.block.chunkserver.disk.writeback import sync_files
from curve_storage.consensus.api import Buffer, CheckpointPolicy, Membership, SnapshotSink, SnapshotSource
from curve_storage.errors import (
    Corruption,
    CurveError,
    DiskFailed,
    StoreReadOnly,
    Unavailable,
)
from curve_storage.replica_server.disk.errors import NO_SPACE, data_lost, disk_failed
from curve_storage.system.atomic_file import fsync_directory, write_atomic
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, MiB

_FLUSHES_PER_YIELD: Final = 16
"""How many chunk headers a checkpoint writes before it yields to the event loop."""
_AFTER_DISCARD: Final = CheckpointPolicy(256 * MiB, 10.0)
"""The policy that brings the next checkpoint forward after a large discard.

Until that checkpoint, the discarded blocks cannot take an external payload, so large writes reach the disk twice. If
entry 10 wrote a block, 11 discarded it and 12 stored its payload there, a replay of 10 would destroy the only copy.
"""
_AT_ONCE: Final = CheckpointPolicy(1, 0.0)
"""The policy while dirty files take up most of the limit of open files."""
_MAX_READ_ATTEMPTS: Final = 5
_REPAIR_TIMEOUT: Final = 2.0
"""Seconds for which a lagging follower waits while the leader repairs blocks that it must send."""


class DiskSpace(Protocol):
    """The interface through which a copyset reports that the file system is full."""

    def exhausted(self, reason: str) -> StoreReadOnly:
        """Make the store read-only because even small files cannot be written, and return the error to raise."""
        ...


class PeerReplicas(Protocol):
    """The interface for fetching blocks from other replicas, which `Repairer` implements."""

    async def repair(
        self, copyset: Copyset, chunk: int, blocks: Sequence[int], *, wait_for_peers: bool = True
    ) -> None: ...
    async def fetch(
        self, copyset: Copyset, chunk: int, first: int, count: int, *, wait_for_peers: bool = True
    ) -> tuple[Sequence[int], Buffer]: ...


class CopysetContext:
    """The resources that all copysets of a chunkserver share.

    `threads` runs the frequent kinds of disk work, and `io` the rest, or all of it if `threads` is omitted.
    `snapshot_source` and `snapshot_sink` create the two ends of a Raft snapshot, which copies a whole replica to
    another member.
    """

    def __init__(
        self,
        pool: ChunkPool,
        files: OpenFiles,
        io: Executor,
        space: DiskSpace,
        on_failed: Callable[[CurveError], None],
        snapshot_source: Callable[[Copyset, CopysetMeta], SnapshotSource],
        snapshot_sink: Callable[[Copyset], SnapshotSink],
        threads: DiskThreads | None = None,
    ) -> None:
        self.pool = pool
        self.files = files
        self.io = io
        self.threads = threads or DiskThreads(shared=io)
        self.supply = FileSupply(pool, files, self.threads.opens)
        self.space = space
        self.on_failed = on_failed
        self.snapshot_source = snapshot_source
        self.snapshot_sink = snapshot_sink
        self.with_deferred_writes: set[Copyset] = set()
        """The copysets with committed writes that wait in memory because the disk has no space for them."""
        self.on_deferred: Callable[[Copyset], None] = lambda _: None
        """Called whenever a copyset must keep a write in memory for lack of disk space. See `DeferredWriteDrainer`."""
        self.on_slow_open: Callable[[int, int], None] = lambda _group, _attempt: None
        """Called while the disk takes too long to open a chunk file. See `FileOpener`."""
        self.request_checkpoint: Callable[[int], None] = lambda _group: None
        """Called with the group when a copyset's files have changed without a log entry, as they do in a repair."""
        self.peers: PeerReplicas | None = None
        """The source of blocks from other replicas. It is None until the network has been set up."""


class Copyset(ReplicaFiles):
    """One replica of a copyset. It implements `consensus.api.StateMachine`."""

    def __init__(self, path: Path, group: int, context: CopysetContext) -> None:
        """Load the last checkpoint from the existing directory `path`. May raise Corruption or OSError."""
        state = ReplicatedState()
        chunks = ChunkDirectory(path, group, context.pool, context.files, context.request_checkpoint)
        super().__init__(chunks, state.layers, ExternalPayloads(self, context.io))
        self.group = group
        self.context = context
        self.state = state
        self.prefetcher = FileOpener(chunks, state.layers, context.supply, context.threads, context.on_slow_open)
        # Every request consults these tables, so they have short names.
        self.writers = state.writers
        """Which writers are fenced, and which of their requests have been applied."""
        self.allocations = state.allocations
        """The volume to which the MDS has assigned each chunk."""
        self.holds = state.holds
        """The volumes whose replies to writes are delayed while a group snapshot is being taken."""
        self.membership = Membership(voters=())
        self.leader = False
        self.term = 0
        self.applied_term = 0
        # The log index of the last checkpoint.
        self._durable = 0
        # Whether the next checkpoint must rewrite `meta` even if nothing has changed.
        self._must_rewrite_meta = False
        self.fetches = 0
        """How often blocks were fetched from a peer, which may have applied more of the log than this replica."""
        self.confirmed_fetches = 0
        """The value of `fetches` when this replica last confirmed that it had applied every committed entry."""
        self.stamp = 0
        """A random number that is replaced whenever the files may get ahead of the log, or 0 until one is needed."""
        self.is_stamp_confirmed = False
        """Whether this replica has caught up with its files since `on_newer_data`. See `replica_read_handlers`."""
        self.checkpoint_lock = asyncio.Lock()
        """The lock that excludes checkpoints. It is held while the directory is replaced or removed."""
        self.load()

    def load(self) -> None:
        """Reset the in-memory state to the checkpoint on disk."""
        meta = copyset_meta.load(self.path)
        if meta.group != self.group:
            raise Corruption(
                f"the checkpoint file belongs to another Raft group, {meta.group}",
                where=str(self.path),
                todo="The replica must be rebuilt",
            )
        self._load_files(meta)
        self.state.restore(meta)
        # When each chunk last changed, so that a Raft snapshot can omit the chunks that its receiver has.
        self.changes = change_index.load(self.path, self.group, meta.index, meta.term)
        self.applied = self._durable = meta.index
        self.applied_term = meta.term
        self.on_newer_data()

    def on_newer_data(self) -> None:
        """Record that the files may now have the effects of entries that this replica has not applied yet."""
        self.stamp = 0
        self.is_stamp_confirmed = False

    # ---- Applying the log

    def durable_index(self) -> int:
        return self._durable

    def apply(self, index: int, term: int, header: bytes, payload: memoryview) -> Any:
        result = self.state.execute(self, index, term, header, payload) if header else None
        self.applied = index
        self.applied_term = term
        return result

    def on_role(self, leader: bool, term: int) -> None:
        self.leader = leader
        self.term = term

    def on_membership(self, membership: Membership) -> None:
        self.membership = membership

    def _update_deferred_state(self) -> None:
        super()._update_deferred_state()
        if self.has_deferred_writes:
            self.context.with_deferred_writes.add(self)
        else:
            self.context.with_deferred_writes.discard(self)

    def _on_write_deferred(self) -> None:
        self.context.on_deferred(self)

    # ---- Queries

    async def open_chunk(self, chunk_id: int) -> None:
        """Open a chunk's file if it has one, without blocking the event loop. May raise DiskFailed."""
        if self.chunks.is_closed(chunk_id):
            await self.prefetcher.open((chunk_id,))

    def owner(self, chunk_id: int, wait: bool = True) -> int:
        """Return the ID of the volume that first wrote or cloned the chunk, or 0 if unknown.

        See `ChunkDirectory.get` for errors.
        """
        # The chunk of a volume with snapshots, or of a clone, can consist of several files (layers): its *stack*.
        if chunk_id in self.layers.stacks:
            return self.layers.stacks[chunk_id].volume
        owner = self.chunks.owner(chunk_id, wait)
        if not owner and self.has_deferred_writes and chunk_id in self.deferred:
            return self.deferred.changes_of(chunk_id)[0].volume
        return owner

    @property
    def footprint(self) -> int:
        """The space that a replica needs, in chunks. The sparse files of snapshots (layers) count by their size."""
        return len(self.chunks) - self.layers.file_count + self.layers.size // CHUNK_SIZE

    # ---- Repair

    async def find_bad_blocks(self, chunk_id: int, first: int, count: int) -> list[int]:
        """Read `count` blocks of a chunk and return the bad ones. The result is current until the caller awaits.

        All blocks of a missing chunk are bad, and none of a chunk that does not exist.

        Raises:
            Unavailable: The read was interrupted too often.
            DiskFailed: The read failed.
        """
        for _ in range(_MAX_READ_ATTEMPTS):
            await self.open_chunk(chunk_id)
            chunk = self.chunks.get(chunk_id)
            blocks = range(first, first + count)
            if chunk is None:
                return list(blocks) if chunk_id in self.chunks.missing_chunks else []
            if chunk.bad.issuperset(blocks):
                return list(blocks)
            data, bad = await read_checked(self.context.threads, chunk, first * BLOCK_SIZE, count * BLOCK_SIZE)
            if data is not None:
                return bad
        raise Unavailable(
            "cannot verify the blocks: the read was interrupted too often",
            where=f"chunk {chunk_id}",
            todo="Retry",
        )

    async def try_repair(self, index: int, chunk_id: int, blocks: Sequence[int]) -> bool:
        """Try briefly to repair, from other replicas, blocks that the Raft log entry `index` wrote to a chunk.

        The leader calls this if it cannot read an external payload back for a follower.

        Return True if a repair was attempted, whether or not it worked. The caller then reads the blocks again. A block
        that a later entry has overwritten matches its current checksum, and needs no repair. May raise DiskFailed.
        """
        peers = self.context.peers
        # In two cases the checksums cannot tell which blocks are bad. An unapplied entry has not set them yet. And a
        # replay sets old checksums for blocks that already have newer data. The replay is certainly over once an entry
        # of the current term has been applied.
        if peers is None or index > self.applied or self.applied_term != self.term:
            return False
        if self.chunks.lacks_file(chunk_id):
            return False
        bad: list[int] = []
        try:
            for first, count in block_runs(blocks, BLOCKS):
                bad += await self.find_bad_blocks(chunk_id, first, count)
            await asyncio.wait_for(peers.repair(self, chunk_id, bad, wait_for_peers=False), _REPAIR_TIMEOUT)
        except DiskFailed:
            raise
        except CurveError, TimeoutError:
            pass
        return bool(bad)

    # ---- Checkpoints

    def describe(self) -> CopysetMeta:
        """Return the checkpoint metadata for the applied state. Chunks that discards have emptied are omitted."""
        empty = self._still_empty()
        missing = sorted(self.chunks.missing_chunks)
        return CopysetMeta(
            group=self.group,
            index=self.applied,
            term=self.applied_term,
            chunks=[chunk_id for chunk_id in self.chunks.with_files() if chunk_id not in empty],
            missing_chunks=missing,
            since=[self.chunks.missing.recorded_index(chunk_id) for chunk_id in missing],
            owners=[self.chunks.owner(chunk_id) for chunk_id in missing],
            incomplete_chunks=[each for each in self.chunks.incomplete_chunks() if each[0] not in empty],
            deferred=self.deferred.dump(),
            writers=self.writers.dump(),
            allocations=self.allocations.dump(),
            layers=self.layers.dump(),
            facts=dict(self.state.facts),
            key_records=dict(self.state.key_records),
        )

    def checkpoint_policy(self) -> CheckpointPolicy | None:
        if self.context.files.is_crowded and self.chunks.has_dirty:
            return _AT_ONCE
        return _AFTER_DISCARD if self.payloads.awaits_checkpoint else None

    async def checkpoint(self) -> int:
        """Sync the copyset's chunk files and metadata to disk, and return the last Raft log index that they include.

        Raises:
            StoreReadOnly: The file system is full.
            DiskFailed: The disk returned any other error.
        """
        async with self.checkpoint_lock:
            if self.chunks.removed:
                # The replica was removed while this call waited for the lock.
                return self._durable
            if self.has_deferred_writes:
                self.retry_deferred()
            meta = self.describe()
            # A repair changes files without a log entry, so an unchanged index alone does not make a checkpoint
            # needless.
            has_changes = self.chunks.has_dirty or self._must_rewrite_meta
            if meta.index == self._durable and not has_changes:
                return self._durable
            # A restart from this checkpoint repeats its deferred writes, which would destroy an external payload in
            # their place. So writes to those chunks go through the write-ahead log until a later checkpoint.
            self._reserve_deferred(meta)
            dirty = self.chunks.take_dirty()
            changes = self.changes.encode(self.group, meta.index, meta.term)
            # If this checkpoint does not complete, the next one is needed even if no chunk is dirty.
            self._must_rewrite_meta = True
            try:
                await self._save(meta, changes, dirty)
            except DiskFailed as lost:
                self.context.on_failed(lost)
                raise
            except OSError as error:
                if error.errno in NO_SPACE:
                    raise self.context.space.exhausted(
                        f"the checkpoint of {self.path.name} cannot be written"
                    ) from error
                failure = disk_failed(error, self.path)
                self.context.on_failed(failure)
                raise failure from error
            self._on_checkpoint_saved(meta)
            return meta.index

    def _on_checkpoint_saved(self, meta: CopysetMeta) -> None:
        """Release what was kept only for a replay from the previous checkpoint."""
        self._durable = max(self._durable, meta.index)
        self._must_rewrite_meta = False
        self.payloads.on_checkpoint(meta.index)
        # Only a file that the durable checkpoint no longer lists may be freed.
        emptied = self._still_empty() - set(meta.chunks)
        self.chunks.delete(emptied)
        self.changes.remove(emptied)
        self.changes.on_checkpoint(learners=bool(self.membership.learners))
        # Chunks that were emptied during this checkpoint wait for the next one.
        self._emptied = self._still_empty()
        self.context.files.trim()

    async def repair_meta(self) -> bool:
        """Rewrite the copyset's checkpoint file if it is corrupt, and return whether it was.

        Errors are as for `checkpoint`.
        """
        if self.chunks.removed:
            return False
        try:
            copyset_meta.load(self.path)
            return False
        except Corruption:
            self._must_rewrite_meta = True
        except OSError as error:
            raise disk_failed(error, self.path) from error
        await self.checkpoint()
        return True

    async def _save(self, meta: CopysetMeta, changes: bytes, dirty: list[ChunkFile]) -> None:
        await self._sync_chunks(dirty)
        # If the lock were released before the thread has ended, this `meta` could replace that of the next checkpoint.
        await finish_despite_cancellation(self._save_meta(changes, copyset_meta.encode(meta)))

    async def _save_meta(self, changes: bytes, meta: bytes) -> None:
        try:
            await asyncio.get_running_loop().run_in_executor(self.context.io, _write_meta, self.path, changes, meta)
        except OSError as error:
            if error.errno not in NO_SPACE:
                # The names of new chunk files may be lost, and a second sync of the directory would wrongly succeed.
                self.chunks.sync_error = error
            raise

    async def save_chunks(self) -> None:
        """Sync the changed chunk files without recording a new checkpoint. The caller must hold `checkpoint_lock`.

        Raises:
            DiskFailed, OSError: A write or sync failed.
        """
        while self.chunks.has_dirty:
            # Only `meta` records a file that a repair has created.
            self._must_rewrite_meta = True
            await self._sync_chunks(self.chunks.take_dirty())

    async def _sync_chunks(self, dirty: list[ChunkFile]) -> None:
        """Write the headers and checksums of the dirty chunks that still exist, and sync their files.

        Raises:
            OSError: The kernel refused a write.
            DiskFailed: The kernel accepted data and then failed to write it.
        """
        try:
            files = await self._flush_chunks(dirty)
            # The kernel reports an error only to the first sync, so the next checkpoint must not overtake this one.
            await finish_despite_cancellation(self._sync_files(files))
        except Exception, asyncio.CancelledError:
            self.chunks.put_back_dirty(dirty)
            raise
        self.chunks.end_sync()
        if self.chunks.sync_error is not None:
            raise data_lost(self.chunks.sync_error, self.path) from self.chunks.sync_error

    async def _sync_files(self, files: list[UnsyncedFile]) -> None:
        try:
            await sync_files(files, self.context.threads.syncs)
        except OSError as error:
            # Even ENOSPC is fatal here: the kernel has dropped the pages, and a second sync would wrongly succeed.
            self.chunks.sync_error = error

    async def _flush_chunks(self, dirty: list[ChunkFile]) -> list[UnsyncedFile]:
        files: list[UnsyncedFile] = []
        for count, chunk in enumerate(dirty, 1):
            if (file := self.chunks.flush(chunk)) is not None:
                files.append(file)
            if count % _FLUSHES_PER_YIELD == 0:
                await asyncio.sleep(0)
        return files

    # ---- Raft snapshots

    async def snapshot(self) -> SnapshotSource:
        if self.has_deferred_writes:
            self.retry_deferred()
        return self.context.snapshot_source(self, self.describe())

    async def restore(self) -> SnapshotSink:
        return self.context.snapshot_sink(self)


def _write_meta(path: Path, changes: bytes, meta: bytes) -> None:
    """Make a checkpoint durable, after its chunk files have been synced. May raise OSError."""
    has_change_index = change_index.prepare(path, changes)
    # New chunk files must have durable names before `meta` lists them.
    fsync_directory(path)
    write_atomic(path / copyset_meta.FILE, meta)
    if has_change_index:
        change_index.commit(path)
