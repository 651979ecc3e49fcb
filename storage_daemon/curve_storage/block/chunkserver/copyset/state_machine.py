"""The replicated state machine of a copyset: its chunks, and which writers may change them.

`apply` is synchronous, writes only to the page cache, and bases its decisions only on replicated state, so replicas
never diverge. If this particular disk has no space for a write, the data waits in memory as a *deferred write*.

A *checkpoint* first makes the chunk files durable and then writes the `meta` file. After a crash, the log is replayed
from there. `meta` holds the *writer table*, which fences writers and recognizes retries, exactly as it was at the
checkpoint's log index. With a newer table, the replay would treat commands as duplicates although their data is not on
the disk.

A write passes through two steps. `apply` checks that the chunk belongs to the volume, that the writer is not fenced and
that the request is no duplicate, and queues the data. After the replies have been sent, `flush_applied` writes the
queue to the chunk files. While an entry is being applied, its log index is `applied + 1`.

These terms are used below:

- A *writer* is an (`epoch`, `generation`) pair, and a greater pair fences all lesser ones. `seq` numbers its requests,
  and a retry keeps its number. `low` is its low-water mark, below which requests are only delayed duplicates.
- `allocations` records to which volume the MDS has assigned each chunk. No other volume may write to it.
- `sn` is a volume's snapshot sequence number, which every write carries and each snapshot raises. A volume that has had
  snapshots or is a clone is *layered*: its `LayerTable` chooses the file for each write, which is either the chunk's
  own or a sparse *layer* on top of it.
- A *hold* delays the replies to a volume's writes while a snapshot of a group of volumes is being taken.
- An *external payload* is the data of a large write that was stored in the chunk file instead of in the write-ahead log
  (WAL), before its entry was applied. It goes only to unwritten blocks. Discarded blocks look unwritten, but a replay
  would repeat the write before the discard, and destroy the payload. `payloads.on_discard` therefore keeps payloads out
  of a range until a checkpoint has passed.
- An INCOMPLETE_WRITE is what a leader sends to a follower in place of a WRITE if it no longer has all blocks of the
  external payload. The follower marks the omitted blocks as bad.
- The `data` of a `ChunkChange` is None for a discard, and `b""` for a write whose contents this replica does not have.
- A *bad* block is corrupt or absent on this replica, and a *missing* chunk has no file here. Both are fetched from
  peers.
- An *unrestored* block of a volume that is being restored is still only in the backup. FILL commands supply such
  blocks. A client's write also ends that state, so that a later FILL does not overwrite it.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Executor
from pathlib import Path
from typing import Any, Final, Protocol

from curve_storage.block.chunkserver.copyset import change_index, commands, layer_commands
from curve_storage.block.chunkserver.copyset import checkpoint as copyset_meta
from curve_storage.block.chunkserver.copyset.allocations import AllocationTable
from curve_storage.block.chunkserver.copyset.checkpoint import CopysetMeta
from curve_storage.block.chunkserver.copyset.chunk_directory import ChunkDirectory, OpenFiles
from curve_storage.block.chunkserver.copyset.deferred_writes import ChunkChange, DeferredWrites
from curve_storage.block.chunkserver.copyset.external_payloads import ExternalPayloads
from curve_storage.block.chunkserver.copyset.holds import HeldResult, WriteHolds
from curve_storage.block.chunkserver.copyset.layer_stack import is_layer
from curve_storage.block.chunkserver.copyset.layer_table import LayerTable
from curve_storage.block.chunkserver.copyset.volume_cuts import old_sequence_error, unannounced_sequence_error
from curve_storage.block.chunkserver.copyset.writer_table import DELETED, WriteAdmission, WriterTable
from curve_storage.block.chunkserver.disk.block_bitmap import extents as extents_of
from curve_storage.block.chunkserver.disk.block_bitmap import mask_of
from curve_storage.block.chunkserver.disk.chunk_file import ChunkFile, FileHandle
from curve_storage.block.chunkserver.disk.file_pool import ChunkPool
from curve_storage.block.chunkserver.disk.writeback import write_back
from curve_storage.consensus.api import Buffer, CheckpointPolicy, Membership, SnapshotSink, SnapshotSource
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
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, MiB
from curve_storage.wire.messages import ChunkMeta, Extent, VectorMeta

_FLUSHES_PER_YIELD: Final = 16
"""How many chunk headers a checkpoint writes before it yields to the event loop."""
_AFTER_DISCARD: Final = CheckpointPolicy(256 * MiB, 10.0)
"""The policy while discarded blocks wait for a checkpoint before they can be written without the write-ahead log."""
_REPAIR_TIMEOUT: Final = 2.0
"""Seconds for which a lagging follower waits while the leader repairs blocks that it must send."""
log: Final = logs.get("copyset")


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

    `io` runs syncs and blocking reads in threads. `snapshot_source` and `snapshot_sink` create the two ends of a Raft
    snapshot (see `raft_snapshot`).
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
    ) -> None:
        self.pool = pool
        self.files = files
        self.io = io
        self.space = space
        self.on_failed = on_failed
        self.snapshot_source = snapshot_source
        self.snapshot_sink = snapshot_sink
        self.with_deferred_writes: set[Copyset] = set()
        """The copysets with committed writes that wait in memory because the disk has no space for them."""
        self.on_deferred: Callable[[Copyset], None] = lambda _: None
        """Called whenever a copyset must keep a write in memory for lack of disk space. See `DeferredWriteDrainer`."""
        self.peers: PeerReplicas | None = None
        """The source of blocks from other replicas. It is None until the network has been set up."""


class _AcceptedWrite:
    """A write that `apply` has accepted, but has not yet written to its chunk or layer file."""

    __slots__ = ("data", "file", "offset", "sn", "volume")

    def __init__(self, file: int, volume: int, sn: int, offset: int, data: Buffer) -> None:
        self.file = file
        self.volume = volume
        self.sn = sn
        self.offset = offset
        self.data = data


class Copyset:
    """One replica of a copyset. It implements `consensus.api.StateMachine`."""

    def __init__(self, path: Path, group: int, context: CopysetContext) -> None:
        """Load the last checkpoint from the existing directory `path`. May raise Corruption or OSError."""
        self.group = group
        self.path = path
        self.context = context
        self.chunks = ChunkDirectory(path, group, context.pool, context.files)
        self.writers = WriterTable()
        self.allocations = AllocationTable()
        self.layers = LayerTable()
        self.facts: dict[int, tuple[int, bytes]] = {}
        """What the MDS has recorded about volumes for a restore of its metadata, as (version, facts) by volume ID."""
        self.key_records: dict[int, bytes] = {}
        """The wrapped key of each encrypted volume that has chunks here, also for a restore of the metadata."""
        self.holds = WriteHolds()
        self.membership = Membership(voters=())
        self.leader = False
        self.term = 0
        self.applied = self.applied_term = 0
        # The log index of the last checkpoint.
        self._durable = 0
        # Whether the next checkpoint must rewrite `meta` even if nothing has changed.
        self._meta_corrupt = False
        # The chunks in which a discard has left no written block. A checkpoint frees their files.
        self._emptied: set[int] = set()
        # The writes that wait for `flush_applied`.
        self._unwritten: list[_AcceptedWrite] = []
        # When each chunk last changed, so that a Raft snapshot can omit what its receiver has.
        self.changes = change_index.ChangeIndex()
        self.deferred = DeferredWrites()
        self.has_deferred_writes = False
        """Whether this replica has committed writes that wait in memory because the disk has no space for them."""
        self.fetches = 0
        """How often blocks were fetched from a peer, which may have applied more of the log than this replica."""
        self.confirmed_fetches = 0
        """How many of those fetches a read barrier has followed. See `layered_read.read_view`."""
        self.payloads = ExternalPayloads(self, context.io)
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
        self.chunks.close_all()
        self.chunks.load(meta)
        self._emptied.clear()
        self._unwritten.clear()
        self.deferred.restore(meta.deferred)
        self.payloads.reset()
        self._reserve_deferred(meta)
        self._update_deferred_state()
        self.writers.restore(meta.writers)
        self.allocations.restore(meta.allocations)
        self.layers.restore(meta.layers)
        self.facts = dict(meta.facts)
        self.key_records = dict(meta.key_records)
        for volume, cuts in self.layers.volumes.items():
            self.holds.set(volume, cuts.hold_ms)
        self.changes = change_index.load(self.path, self.group, meta.index, meta.term)
        self.applied = self._durable = meta.index
        self.applied_term = meta.term

    # ---- Applying the log

    def durable_index(self) -> int:
        return self._durable

    def apply(self, index: int, term: int, header: bytes, payload: memoryview) -> Any:
        result = self._execute(index, term, header, payload) if header else None
        self.applied = index
        self.applied_term = term
        return result

    def flush_applied(self) -> None:
        """Write the data of the applied commands to their chunk files.

        Clients do not wait for this step, because the data is already durable in the WAL.

        Raises:
            DiskFailed: A write failed.
            Unavailable: The replica was removed.
        """
        unwritten = self._unwritten
        self._unwritten = []
        if self.has_deferred_writes:
            return self._write_or_defer_all(unwritten)
        for_write = self.chunks.for_write
        applied = self.applied
        changed = self.changes.last
        recent = self.changes.recent
        has_layers = self.layers.file_count > 0
        for position, write in enumerate(unwritten):
            # This is `changes.record`, inlined. `applied` is an upper bound on the write's log index.
            changed[write.file] = applied
            if recent is not None:
                recent.record(write.file, write.offset, len(write.data))
            # Chunk files are preallocated, so only a write to a sparse layer needs the check for space.
            chunk = for_write(write.file, write.volume, write.sn)
            if (
                chunk is None
                or (has_layers and not self.chunks.has_space(chunk, write.offset, len(write.data)))
                or not chunk.write(write.offset, write.data)
            ):
                # The disk is full, so this write and the later ones may have to wait for space.
                return self._write_or_defer_all(unwritten[position:])

    # ---- Deferred writes, when the disk is full

    def _write_or_defer_all(self, unwritten: list[_AcceptedWrite]) -> None:
        for write in unwritten:
            change = ChunkChange(write.volume, write.sn, write.offset, len(write.data), write.data)
            self._write_or_defer(write.file, change)

    def _write_or_defer(self, chunk_id: int, change: ChunkChange) -> None:
        """Apply a write or discard to its chunk file, or keep it in memory if there is no disk space.

        It is also kept if earlier changes to the chunk are still waiting, so that their order is preserved.
        """
        self.changes.record(chunk_id, self.applied + 1, change.offset, change.length)
        if chunk_id in self.deferred or not self._try_write(chunk_id, change):
            # Copy the data, because it may be a view that keeps a larger buffer alive.
            self.deferred.add(chunk_id, change._replace(data=change.data and bytes(change.data)))
            self._mark_outdated(chunk_id, change)
            self._update_deferred_state()
            self.context.on_deferred(self)

    def retry_deferred(self) -> bool:
        """Retry the committed writes that were waiting for disk space, oldest first.

        Return whether all are now written.

        Raises:
            DiskFailed: A write failed.
            Unavailable: The replica was removed.
        """
        # Once a chunk has failed to get a file, skip the other chunks that need one.
        no_files = False
        for chunk_id in self.deferred.chunks():
            new = self.chunks.lacks_file(chunk_id)
            if not (new and no_files) and not self._retry_chunk(chunk_id):
                no_files = no_files or new
        self._update_deferred_state()
        return not self.has_deferred_writes

    def _retry_chunk(self, chunk_id: int) -> bool:
        """Write a chunk's deferred changes in order until one finds no space, and return whether all were written."""
        changes = self.deferred.changes_of(chunk_id)
        for done, change in enumerate(changes):
            if not self._try_write(chunk_id, change):
                self.deferred.drop(chunk_id, done)
                # The changes that were just written may have made blocks readable again that later ones still have to
                # replace.
                for waiting in changes[done:]:
                    self._mark_outdated(chunk_id, waiting)
                return False
        self.deferred.drop(chunk_id)
        return True

    def _try_write(self, chunk_id: int, change: ChunkChange) -> bool:
        """Apply a write or discard to its chunk file, and return False if there is no disk space.

        A missing chunk needs a new file first, so this also fails if none is free. The change must then stay deferred:
        the peers have the chunk's older data, but may not have stored this change either.
        """
        chunk = self.chunks.for_write(chunk_id, change.volume, change.sn)
        if chunk is None:
            return False
        # This replica never received the data of the write, so it must fetch the blocks from a peer. Unlike `mark_bad`,
        # `mark_corrupted` demands a peer that has applied as much as this replica, and so has this write.
        if change.is_unknown:
            chunk.mark_corrupted(change.blocks)
            # Unlike other writes, this leaves the blocks bad, so a running repair would install their old contents. The
            # counter makes it discard what it has fetched.
            self.chunks.replacements += 1
            return True
        if change.data is not None:
            return self.chunks.has_space(chunk, change.offset, change.length) and chunk.write(
                change.offset, change.data
            )
        chunk.discard(change.offset, change.length)
        if chunk.is_blank:
            # The next checkpoint frees the file. If it were freed here and the chunk recreated before that checkpoint,
            # the two files could not be told apart after a crash.
            self._emptied.add(chunk_id)
        return True

    def _mark_outdated(self, chunk_id: int, change: ChunkChange) -> None:
        """Mark the blocks of a write that waits for disk space as unreadable, since the file has stale data."""
        chunk = self.chunks.get(chunk_id)
        if chunk is not None:
            chunk.mark_bad(change.blocks)
            self.chunks.mark_dirty(chunk)

    def drop_deferred(self, chunk_id: int, changes: Sequence[ChunkChange], peer_index: int) -> None:
        """Discard writes for which this disk has no space, because every other replica has proved that it holds them.

        The data is fetched back when there is space. This does nothing unless `changes` are exactly the chunk's
        deferred changes. `peer_index` is the log index that the other replicas had reached.
        """
        if self.deferred.changes_of(chunk_id) != tuple(changes):
            # In the meantime more changes were deferred, these were written, or the chunk was deleted.
            return
        self.deferred.drop(chunk_id)
        self.chunks.mark_held_by_peers(chunk_id, peer_index, changes[0].volume)
        self._update_deferred_state()

    def required_peer_index(self, chunk_id: int, blocks: Collection[int]) -> int:
        """Return the log index that another replica must have applied for its copy of these blocks to be current.

        Deferred changes are not taken into account.
        """
        return self.chunks.unchanged_since(chunk_id, blocks, self.applied)

    def owner(self, chunk_id: int, wait: bool = True) -> int:
        """Return the ID of the volume that first wrote or cloned the chunk, or 0 if unknown.

        See `ChunkDirectory.get` for errors.
        """
        if chunk_id in self.layers.stacks:
            return self.layers.stacks[chunk_id].volume
        owner = self.chunks.owner(chunk_id, wait)
        if not owner and self.has_deferred_writes and chunk_id in self.deferred:
            return self.deferred.changes_of(chunk_id)[0].volume
        return owner

    @property
    def footprint(self) -> int:
        """The space that a replica of this copyset needs, in chunks."""
        return len(self.chunks) - self.layers.file_count + self.layers.size // CHUNK_SIZE

    def delete_files(self, files: Sequence[int]) -> None:
        """Delete the chunk or layer files with these IDs, and any writes to them that are still waiting."""
        for chunk_id in files:
            if not is_layer(chunk_id) and (self.chunks.exists(chunk_id) or chunk_id in self.deferred):
                self.payloads.on_discard(chunk_id, self.applied + 1)
        # A write can empty a layer that an earlier write of the same batch has yet to create.
        self._unwritten[:] = [write for write in self._unwritten if write.file not in files]
        if self.has_deferred_writes:
            for chunk_id in files:
                self.deferred.drop(chunk_id)
            self._update_deferred_state()
        self.chunks.delete(files)
        self.changes.remove(files)

    def _reserve_deferred(self, meta: CopysetMeta) -> None:
        """Keep external payloads out of the chunks for which a checkpoint has changes that a restart would repeat.

        A restart writes the checkpoint's deferred changes again, which would destroy a payload in their place. Nothing
        is discarded here, but `on_discard` gives the same protection. With the index `meta.index + 1`, it lasts until a
        later checkpoint has replaced this one.
        """
        for chunk_id in sorted({chunk_id for chunk_id, _ in meta.deferred}):
            self.payloads.on_discard(chunk_id, meta.index + 1)

    def _update_deferred_state(self) -> None:
        self.has_deferred_writes = len(self.deferred) > 0
        if self.has_deferred_writes:
            self.context.with_deferred_writes.add(self)
        else:
            self.context.with_deferred_writes.discard(self)

    # ---- Commands

    def _execute(self, index: int, term: int, header: bytes, payload: memoryview) -> HeldResult | CurveError | None:
        """Apply one command. Return None, or the error with which it is refused, or either as a `HeldResult`.

        A refusal is a result and not an exception, because it is the same on every replica and the log continues.
        """
        op = commands.operation(header)
        if op == commands.WRITEV:
            vector, extents = commands.parse_vector(header)
            refusal = self._write_vector(vector, extents, payload)
            return self.holds.wrap(vector.volume, refusal) if self.holds.active else refusal
        if op == commands.WRITE or op == commands.DISCARD or op == commands.DELETE or op == commands.INCOMPLETE_WRITE:
            meta = commands.parse_chunk_meta(header)
            refusal = self._mutate(index, term, header, meta, payload)
            return self.holds.wrap(meta.volume, refusal) if self.holds.active else refusal
        # The commands below can read or delete files, so the writes before them must have reached those files.
        self.flush_applied()
        if op in layer_commands.OPERATIONS:
            return layer_commands.apply(self, op, header, payload)
        if op == commands.FENCE:
            volume, epoch = commands.parse_fence(header)
            known = self.writers.epoch(volume)
            self.writers.fence(volume, epoch)
            return fenced_error(volume, known) if epoch < known else None
        if op == commands.DELETE_VOLUME:
            # `expired` lists volumes that were deleted so long ago that the writer table may forget them.
            volume, chunk_ids, expired = commands.parse_delete_volume(header, payload)
            if self.layers.has_dependents(volume):
                return FailedPrecondition(
                    "cannot delete the volume's chunks: clones still read from them",
                    where=f"volume {volume}",
                    todo="Flatten or delete its clones",
                )
            self.layers.delete_volume(self, volume)
            # The request must not be able to delete another volume's chunk, or a layer, which the layer table manages.
            is_foreign = self.allocations.is_foreign
            self.delete_files([chunk for chunk in chunk_ids if not (is_layer(chunk) or is_foreign(chunk, volume))])
            self.writers.delete(volume, expired)
            self.allocations.remove_volume(volume)
            self.facts.pop(volume, None)
            self.key_records.pop(volume, None)
            return None
        if op == commands.FILL:
            volume, chunk, offset, length = commands.parse_fill(header)
            return self._fill(volume, chunk, offset, length, payload)
        if op == commands.ALLOCATE or op == commands.ALLOCATE_UNRESTORED:
            # This `generation` orders the allocations of a chunk after a restore of the metadata. It is not a writer's.
            generation, pairs = commands.parse_allocate(header, payload)
            # A request that was delayed past the deletion of its volume must not leave entries behind.
            live = [(chunk, owner) for chunk, owner in pairs if self.writers.epoch(owner) != DELETED]
            self.allocations.add(live, op == commands.ALLOCATE_UNRESTORED, generation)
            return None
        error = commands.unknown_command_error(header)
        log.error(
            "unknown Raft command; this replica stops applying entries until it is upgraded",
            group=self.group,
            what=error.what,
            hint=error.todo,
        )
        raise error

    def _not_allocated(self, chunk: int, volume: int, epoch: int, generation: int) -> CurveError:
        if self.writers.is_fenced(volume, epoch, generation):  # This includes the writer of a deleted volume.
            return fenced_error(volume, self.writers.epoch(volume))
        return not_allocated_error(chunk, volume)

    def _check_sn(self, meta: ChunkMeta | VectorMeta) -> CurveError | None:
        """Compare a mutation's snapshot sequence number with the volume's, and return the refusal if it is not valid.

        A lower number is refused, because a snapshot has frozen its writes. A higher one means that the writer has
        learned of a new snapshot from another copyset, and is adopted.

        This comes before the writer table notes the request, because the writer repeats a refused request with the new
        `sn` but the same `seq`, and that must not count as a duplicate.
        """
        if self.writers.is_fenced(meta.volume, meta.epoch, meta.generation):
            return fenced_error(meta.volume, self.writers.epoch(meta.volume))
        # `cuts` is this copyset's record of the volume's snapshots.
        cuts = self.layers.track(meta.volume)
        if meta.sn < cuts.sn:
            return old_sequence_error(meta.volume, cuts.sn)
        if meta.sn > cuts.sn:
            # Each new number freezes the volume's chunks, which takes space, so writers may be only one number ahead of
            # the MDS. `is_unannounced` means that they are already: the MDS has not sent `cuts.sn` here yet. The
            # leader's own check is not enough, because several requests may be proposed before one is applied.
            if cuts.is_unannounced:
                return unannounced_sequence_error(meta.volume, meta.sn)
            cuts.advance(meta.sn)
        return None

    def _mutate(self, index: int, term: int, header: bytes, meta: ChunkMeta, payload: memoryview) -> CurveError | None:
        """Apply a WRITE, INCOMPLETE_WRITE, DISCARD or DELETE command."""
        op = header[0]
        if not self.allocations.permits(meta.chunk, meta.volume):
            return self._not_allocated(meta.chunk, meta.volume, meta.epoch, meta.generation)
        layered = meta.sn != 0 or meta.volume in self.layers.volumes
        if layered and (refusal := self._check_sn(meta)) is not None:
            return refusal
        admission = self.writers.admit(meta.volume, meta.epoch, meta.generation, meta.seq, meta.low)
        if admission is not WriteAdmission.APPLY:
            return self._rejection_error(admission, meta.volume)
        if self.allocations.unrestored:
            # The service has set the range of a DELETE to the whole chunk.
            self.allocations.mark_restored(meta.chunk, meta.offset, meta.length)
        if op == commands.WRITE:
            # If `payloads` has checksums for this entry, its data was written to the chunk file when it was appended.
            if self.payloads.placed and (checksums := self.payloads.checksums(meta.chunk, index, term)):
                self._apply_external(meta, checksums)
                self.payloads.on_applied(meta.chunk, index, term)
            # A WRITE without data had an external payload, of which this replica has lost track.
            elif not payload:
                raise Corruption(
                    f"cannot apply entry {index}: no chunk file is known to have its external payload",
                    where=str(self.path),
                    todo="The replica must be rebuilt from its peers",
                )
            elif layered:
                self.layers.write(self, meta.chunk, meta.volume, meta.offset, payload)
            else:
                self._unwritten.append(_AcceptedWrite(meta.chunk, meta.volume, meta.sn, meta.offset, payload))
            return None
        self.flush_applied()
        # The remaining commands change the file at once, which is why the queued writes had to go first.
        if op == commands.INCOMPLETE_WRITE:
            self._apply_incomplete(meta, commands.parse_missing_blocks(header), payload)
            return None
        offset, length = (0, CHUNK_SIZE) if op == commands.DELETE else (meta.offset, meta.length)
        if layered:
            self.layers.discard(self, meta.chunk, meta.volume, mask_of(offset, length))
        else:
            self.discard_in_file(meta.chunk, meta.volume, meta.sn, offset, length)
        return None

    def _apply_external(self, meta: ChunkMeta, checksums: bytes) -> None:
        """Make the blocks of a write visible whose payload is already in the chunk's file.

        That only takes storing their checksums. The queued writes go first, because they precede this one in the log.
        """
        self.flush_applied()
        chunk = self.chunks.for_write(meta.chunk, meta.volume, meta.sn)
        if chunk is None:
            # This is a replay on a full disk, and a later entry had already deleted the file. The payload went with it,
            # so the write is deferred as one whose contents are unknown.
            self._write_or_defer(meta.chunk, ChunkChange(meta.volume, meta.sn, meta.offset, meta.length, b""))
            return
        self.changes.record(meta.chunk, self.applied + 1, meta.offset, meta.length)
        chunk.set_checksums(meta.offset, checksums)

    def _apply_incomplete(self, meta: ChunkMeta, missing: int, payload: memoryview) -> None:
        """Write the blocks that the leader still had, and mark the `missing` ones as bad.

        Either a later entry overwrites those, or they are repaired from a third replica.
        """
        for offset, length in extents_of(mask_of(meta.offset, meta.length) ^ missing):
            self._write_or_defer(meta.chunk, ChunkChange(meta.volume, meta.sn, offset, length, payload[:length]))
            payload = payload[length:]
        for offset, length in extents_of(missing):
            self._write_or_defer(meta.chunk, ChunkChange(meta.volume, meta.sn, offset, length, b""))

    def _write_vector(self, meta: VectorMeta, extents: list[Extent], payload: memoryview) -> CurveError | None:
        """Apply a batch of writes, each as if it had arrived alone.

        If any write is rejected, the first error is returned for the whole batch, and the client retries the writes
        individually.
        """
        volume = meta.volume
        epoch = meta.epoch
        generation = meta.generation
        sn = meta.sn
        low = meta.low
        writers = self.writers
        unwritten = self._unwritten
        refusal: CurveError | None = None
        is_restoring = len(self.allocations.unrestored) > 0
        layered = sn != 0 or volume in self.layers.volumes
        if layered:
            # `_check_sn` adds the volume to the layer table. A writer must not be able to cause that in a copyset in
            # which its volume has no chunks.
            first_chunk, _seq, _offset, _length = extents[0]
            if not self.allocations.permits(first_chunk, volume):
                return self._not_allocated(first_chunk, volume, epoch, generation)
            if (outdated := self._check_sn(meta)) is not None:
                return outdated
        start = 0
        for chunk_id, seq, offset, length in extents:
            end = start + length
            if not self.allocations.permits(chunk_id, volume):
                refusal = refusal or self._not_allocated(chunk_id, volume, epoch, generation)
            elif (admission := writers.admit(volume, epoch, generation, seq, low)) is not WriteAdmission.APPLY:
                refusal = refusal or self._rejection_error(admission, volume)
            else:
                if is_restoring:
                    self.allocations.mark_restored(chunk_id, offset, length)
                if layered:
                    self.layers.write(self, chunk_id, volume, offset, payload[start:end])
                else:
                    unwritten.append(_AcceptedWrite(chunk_id, volume, sn, offset, payload[start:end]))
            start = end
        return refusal

    def _fill(self, volume: int, chunk: int, offset: int, length: int, payload: memoryview) -> CurveError | None:
        """Apply a FILL command. Unrestored blocks were never written, so zeros need no change to a file."""
        if not self.allocations.permits(chunk, volume):
            return not_allocated_error(chunk, volume)
        blocks = self.allocations.mark_restored(chunk, offset, length)
        for start, size in extents_of(blocks if len(payload) else 0):
            data = payload[start - offset : start - offset + size]
            if volume in self.layers.volumes:
                self.layers.write(self, chunk, volume, start, data)
            else:
                self.write_file(chunk, volume, 0, start, data)
        return None

    def write_file(self, file: int, volume: int, sn: int, offset: int, data: Buffer) -> None:
        """Queue a committed write to a chunk file or layer file. `flush_applied` performs the queued writes later."""
        self._unwritten.append(_AcceptedWrite(file, volume, sn, offset, data))

    def discard_in_file(self, file: int, volume: int, sn: int, offset: int, length: int) -> None:
        """Make a range of a chunk file read as zeros, or delete the file if the range covers it."""
        if length == CHUNK_SIZE:
            self.delete_files((file,))
        elif self.chunks.exists(file) or file in self.deferred:
            self.payloads.on_discard(file, self.applied + 1, offset, length)
            self._write_or_defer(file, ChunkChange(volume, sn, offset, length, None))

    def _still_empty(self) -> set[int]:
        """Return the chunks that were emptied by discards and have not been written since."""
        empty = set()
        for chunk_id in self._emptied:
            chunk = self.chunks.get(chunk_id)
            if chunk is not None and chunk.is_blank:
                empty.add(chunk_id)
        return empty

    def _rejection_error(self, admission: WriteAdmission, volume: int) -> CurveError | None:
        """Return the error for a command that was not admitted, or None for a duplicate of an applied command."""
        if admission is WriteAdmission.ALREADY_APPLIED:
            return None
        if admission is WriteAdmission.FENCED:
            return fenced_error(volume, self.writers.epoch(volume))
        return FailedPrecondition(
            "the request's sequence number is below the writer's low-water mark",
            where=f"volume {volume}",
            todo="Ignore the request; it is a delayed duplicate",
        )

    def on_role(self, leader: bool, term: int) -> None:
        self.leader = leader
        self.term = term

    def on_membership(self, membership: Membership) -> None:
        self.membership = membership

    # ---- Repair

    def is_bad(self, chunk: ChunkFile, block: int) -> bool:
        """Reread a block from the chunk file and return whether it is corrupt or absent.

        This blocks the event loop, so it is only for repairs. May raise DiskFailed.
        """
        offset = block * BLOCK_SIZE
        return block in chunk.bad or bool(chunk.verify(offset, chunk.read_blocking(offset, BLOCK_SIZE)))

    async def try_repair(self, index: int, chunk_id: int, blocks: Sequence[int]) -> bool:
        """Try briefly to repair, from other replicas, blocks that the Raft log entry `index` wrote to a chunk.

        Return True if a repair was attempted, whether or not it worked. The caller then reads the blocks again. A block
        that a later entry has overwritten matches its current checksum, and needs no repair. May raise DiskFailed.
        """
        peers = self.context.peers
        io = self.context.io
        # In two cases the checksums cannot tell which blocks are bad. An unapplied entry has not set them yet. And a
        # replay sets old checksums for blocks that already have newer data. The replay is certainly over once an entry
        # of the current term has been applied.
        if peers is None or index > self.applied or self.applied_term != self.term:
            return False
        bad: list[int] = []
        try:
            await self.chunks.prefetch(chunk_id, io)
            chunk = self.chunks.get(chunk_id)
            bad = [block for block in blocks if chunk is not None and self.is_bad(chunk, block)]
            await asyncio.wait_for(peers.repair(self, chunk_id, bad, wait_for_peers=False), _REPAIR_TIMEOUT)
        except DiskFailed:
            raise
        except (CurveError, TimeoutError):
            pass
        return bool(bad)

    def install(self, chunk_id: int, first: int, entries: Sequence[int], data: Buffer) -> int:
        """Replace bad blocks with another replica's copies, and return how many were replaced.

        Blocks that have been rewritten in the meantime are left alone. `entries` has one checksum per block starting at
        `first`, with 0 for an unwritten block.

        Raises:
            DiskFailed: A read or write failed.
            StoreReadOnly: There is no space for the blocks.
        """
        if chunk_id in self.chunks.missing_chunks and not self.chunks.materialize(chunk_id):
            return 0
        chunk = self.chunks.get(chunk_id)
        if chunk is None:
            return 0
        view = memoryview(data)
        repaired = 0
        for position, entry in enumerate(entries):
            block = first + position
            # A block with a deferred change is skipped, because that change will replace it when there is space.
            if self.is_bad(chunk, block) and not (self.has_deferred_writes and self.deferred.covers(chunk_id, block)):
                has_space = not entry or self.chunks.has_space(chunk, block * BLOCK_SIZE, BLOCK_SIZE)
                if not has_space or not chunk.install(
                    block, entry, view[position * BLOCK_SIZE : (position + 1) * BLOCK_SIZE]
                ):
                    raise StoreReadOnly(
                        "cannot repair a bad block: there is no space for the good copy",
                        where=str(self.path),
                        todo="Free space on this disk",
                    )
                repaired += 1
        if repaired:
            self.chunks.mark_fetched(chunk)
        return repaired

    # ---- Checkpoints

    def describe(self) -> CopysetMeta:
        """Return the checkpoint metadata for the applied state. Chunks that discards have emptied are omitted."""
        empty = self._still_empty()
        return CopysetMeta(
            group=self.group,
            index=self.applied,
            term=self.applied_term,
            chunks=[chunk_id for chunk_id in self.chunks.with_files() if chunk_id not in empty],
            missing_chunks=sorted(self.chunks.missing_chunks),
            since=self.chunks.unchanged_since_indexes(sorted(self.chunks.missing_chunks)),
            owners=[self.chunks.owner(chunk_id) for chunk_id in sorted(self.chunks.missing_chunks)],
            incomplete_chunks=[each for each in self.chunks.incomplete_chunks() if each[0] not in empty],
            deferred=self.deferred.dump(),
            writers=self.writers.dump(),
            allocations=self.allocations.dump(),
            layers=self.layers.dump(),
            facts=dict(self.facts),
            key_records=dict(self.key_records),
        )

    def checkpoint_policy(self) -> CheckpointPolicy | None:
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
            if meta.index == self._durable and not self.chunks.has_dirty and not self._meta_corrupt:
                return self._durable
            self._reserve_deferred(meta)
            dirty = self.chunks.take_dirty()
            changes = self.changes.encode(self.group, meta.index, meta.term)
            try:
                await self._save(meta, changes, dirty)
            except DiskFailed as lost:
                self.context.on_failed(lost)
                raise
            except OSError as error:
                self.chunks.put_back_dirty(dirty)
                if error.errno in NO_SPACE:
                    raise self.context.space.exhausted(
                        f"the checkpoint of {self.path.name} cannot be written"
                    ) from error
                failure = disk_failed(error, self.path)
                self.context.on_failed(failure)
                raise failure from error
            self._durable = max(self._durable, meta.index)
            self._meta_corrupt = False
            self.chunks.on_checkpoint()
            self.payloads.on_checkpoint(meta.index)
            # Only a file that the durable checkpoint no longer lists may be freed.
            emptied = self._still_empty() - set(meta.chunks)
            self.chunks.delete(emptied)
            self.changes.remove(emptied)
            self.changes.on_checkpoint(learners=bool(self.membership.learners))
            # Chunks that were emptied during this checkpoint wait for the next one.
            self._emptied = self._still_empty()
            self.context.files.trim()
            return meta.index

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
            self._meta_corrupt = True
        except OSError as error:
            raise disk_failed(error, self.path) from error
        await self.checkpoint()
        return True

    async def _save(self, meta: CopysetMeta, changes: bytes, dirty: list[ChunkFile]) -> None:
        handles = await self._flush(dirty)
        encoded = copyset_meta.encode(meta)
        await asyncio.get_running_loop().run_in_executor(self.context.io, _sync, self.path, handles, changes, encoded)

    async def save_chunks(self) -> None:
        """Sync the changed chunk files without recording a new checkpoint. The caller must hold `checkpoint_lock`.

        Raises:
            DiskFailed, OSError: A write or sync failed.
        """
        while self.chunks.has_dirty:
            handles = await self._flush(self.chunks.take_dirty())
            await asyncio.get_running_loop().run_in_executor(self.context.io, _sync_chunks, self.path, handles)

    async def _flush(self, dirty: list[ChunkFile]) -> list[FileHandle]:
        """Write the headers of the dirty chunks that still exist to the page cache, and return the files to sync."""
        handles = []
        for count, chunk in enumerate(dirty, 1):
            handle = chunk.handle
            if self.chunks.flush(chunk):
                handles.append(handle)
            if count % _FLUSHES_PER_YIELD == 0:
                await asyncio.sleep(0)
        return handles

    # ---- Raft snapshots

    async def snapshot(self) -> SnapshotSource:
        if self.has_deferred_writes:
            self.retry_deferred()
        return self.context.snapshot_source(self, self.describe())

    async def restore(self) -> SnapshotSink:
        return self.context.snapshot_sink(self)


def _sync_chunks(path: Path, handles: list[FileHandle]) -> None:
    """Sync chunk files. Raise DiskFailed if the kernel accepted data and then failed to write it."""
    try:
        for handle in handles:
            write_back(handle.fd)
            os.fdatasync(handle.fd)
    except OSError as error:
        # Even ENOSPC is fatal here: the kernel has dropped the pages, and a second sync would wrongly succeed.
        raise data_lost(error, path) from error


def _sync(path: Path, handles: list[FileHandle], changes: bytes, meta: bytes) -> None:
    """Make a checkpoint durable. Raise DiskFailed if chunk data was lost, and OSError for other failures."""
    _sync_chunks(path, handles)
    has_change_index = change_index.prepare(path, changes)
    # New chunk files must have durable names before `meta` lists them.
    fsync_directory(path)
    write_atomic(path / copyset_meta.FILE, meta)
    if has_change_index:
        change_index.commit(path)


def not_allocated_error(chunk: int, volume: int) -> PermissionDenied:
    """Build the error for a request that addresses a chunk which is not allocated to its volume."""
    return PermissionDenied(
        f"chunk {chunk} is not allocated to volume {volume} in this copyset",
        todo="Use only the chunks that the MDS has returned for the volume",
    )


def fenced_error(volume: int, epoch: int) -> Fenced:
    """Build the error for a request from a writer that has been superseded."""
    return Fenced(
        f"a newer writer has the volume (epoch {epoch})" if epoch else "a newer writer has the volume",
        where=f"volume {volume}",
        todo="Stop using it here; it is attached elsewhere or was opened again",
    )
