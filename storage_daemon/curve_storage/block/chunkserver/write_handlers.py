"""Check the requests that change a volume's data, and propose them to Raft.

A write is proposed with the request's own payload buffer and answered from the proposal's callback, so it needs no
task. The state machine checks the writer again when it applies the command, because commands that are still in flight
may fence it. Only space cannot be checked then: a committed write must not fail, so the leader makes sure beforehand
that every replica has room.

`request.identity` holds the claims of the client's token, and is None if the server requires no tokens. In a request's
header, `meta`, the pair (`epoch`, `generation`) identifies the writer, `seq` numbers its requests, and `low` is the
oldest one that it still waits for. `sn` is the volume's snapshot sequence number, which each snapshot raises.

After a snapshot or in a clone, a write may go to a *layer*, a sparse file on top of the chunk's ordinary file.

A chunk's *owner* is the volume that first wrote it, and no other volume may change it. The owner is stored in the
header of the chunk's file. If that is not in memory, a task reads it and then runs the request's handler again.
"""

from collections.abc import Callable
from functools import partial
from time import perf_counter
from typing import Any, Final

from curve_storage.aio.tasks import gather_all
from curve_storage.block.chunkserver.copyset import commands
from curve_storage.block.chunkserver.copyset.entry_effects import adds_no_data
from curve_storage.block.chunkserver.copyset.layer_stack import NEW_LAYER, PRESENT
from curve_storage.block.chunkserver.copyset.registry import BlockCopysets
from curve_storage.block.chunkserver.copyset.replicated_state import fenced_error
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.copyset.volume_cuts import (
    VolumeCuts,
    old_sequence_error,
    unannounced_sequence_error,
)
from curve_storage.block.chunkserver.copyset.writer_table import MAX_WINDOW
from curve_storage.block.chunkserver.disk.block_bitmap import mask_of
from curve_storage.block.chunkserver.disk.file_pool import ChunkPool
from curve_storage.block.chunkserver.handler_context import HandlerContext, check_extent, has_layers, reply_to_mutation
from curve_storage.block.chunkserver.integrity.layered_read import allocated_blocks
from curve_storage.block.chunkserver.messages import (
    decode,
)
from curve_storage.block.chunkserver.space.admission import ChunkAdmission
from curve_storage.block.chunkserver.space.peer_space import SpaceNotices
from curve_storage.block.chunkserver.statistics import IoStatistics
from curve_storage.block.chunkserver.ticket_revocations import TicketRevocations
from curve_storage.clock import Clock
from curve_storage.consensus.api import Buffer, CompletionCallback
from curve_storage.errors import (
    CurveError,
    InvalidArgument,
    Overloaded,
)
from curve_storage.units import CHUNK_SIZE
from curve_storage.wire.messages import (
    ChunkMeta,
    Extent,
    VectorMeta,
    unpack_chunk,
    unpack_vector,
)
from curve_storage.wire.restores import FillRequest
from curve_storage.wire.server import Request
from curve_storage.wire.token import RESTORE, VOLUME

_MAX_EXAMINED_COMMANDS: Final = 256
"""If more commands are pending, a discard counts as a change without a check whether its range has data."""


class WriteHandlers:
    """The handlers for writes, discards and deletions.

    Args:
        pool: This disk's stock of preallocated chunk files.
        space: Knows how much room the peers have.
        revocations: Ends the permits (tickets) with which file system mounts read ranges of a volume directly.
    """

    def __init__(
        self,
        context: HandlerContext,
        copysets: BlockCopysets,
        pool: ChunkPool,
        space: SpaceNotices,
        revocations: TicketRevocations,
        statistics: IoStatistics,
        cluster_clock: Clock,
    ) -> None:
        self._context = context
        self._host = context.host
        self._disk = context.disk
        self._pool = pool
        self._space = space
        self._revocations = revocations
        self._statistics = statistics
        self._cluster_clock = cluster_clock
        self._admission = ChunkAdmission(pool)
        self._notices = context.host.notices
        self._with_deferred_writes = copysets.with_deferred_writes

    # ---- Writes

    def write(self, request: Request) -> None:
        meta = unpack_chunk(request.meta)
        length = len(request.payload)
        if length != meta.length:
            raise InvalidArgument(f"the payload has {length} bytes, but the request header specifies {meta.length}")
        _check_token(request, meta)
        self.propose_write(request, meta, commands.WRITE_PREFIX + request.meta, self.write, b"")

    def propose_write(
        self, request: Request, meta: ChunkMeta, header: bytes, handler: Callable[[Request], None], receipt: bytes
    ) -> None:
        """Propose the command `header` with the request's payload. The caller has checked that the client may write.

        Args:
            handler: Is called with the request again if the write has to wait.
            receipt: The meta of the reply, if the write succeeds.
        """
        started = perf_counter()
        length = meta.length
        copyset = self._admit_write(request, meta, [(meta.chunk, meta.seq, meta.offset, length)], handler)
        if copyset is None:
            return
        file = meta.chunk
        if has_layers(copyset, meta):
            file = _destination(copyset, meta, meta.chunk, meta.offset, length)
        if self._is_space_short():
            self._space.check(copyset, (file,))
        on_done = partial(self._on_written, request, started, 1, receipt)
        if copyset.chunks.exists(file):
            self._host.submit(meta.group, header, request.payload, on_done)
        else:
            self._submit_new({file}, copyset, meta.volume, header, request.payload, on_done)

    def write_vector(self, request: Request) -> None:
        """Propose a batch of writes as one command, so that they share a WAL record, a sync and the Raft messages."""
        started = perf_counter()
        meta, extents = unpack_vector(request.meta)
        total = 0
        for _chunk, _seq, _offset, length in extents:
            total += length
        if len(request.payload) != total:
            raise InvalidArgument(
                f"the payload has {len(request.payload)} bytes, but the request header specifies {total}"
            )
        _check_token(request, meta)
        copyset = self._admit_write(request, meta, extents, self.write_vector)
        if copyset is None:
            return
        on_done = partial(self._on_written, request, started, len(extents), b"")
        header = commands.WRITEV_PREFIX + request.meta
        files = [chunk for chunk, _seq, _offset, _length in extents]
        if has_layers(copyset, meta):
            # After a snapshot or in a clone, a write can go to a layer file instead of the chunk file.
            files = [_destination(copyset, meta, chunk, offset, length) for chunk, _seq, offset, length in extents]
        if self._is_space_short():
            self._space.check(copyset, files)
        new = {file for file in files if not copyset.chunks.exists(file)}
        if new:
            self._submit_new(new, copyset, meta.volume, header, request.payload, on_done)
        else:
            self._host.submit(meta.group, header, request.payload, on_done)

    def fill(self, request: Request) -> None:
        """Handle a request that writes backup data to those blocks of a range that are still only in the backup.

        It is proposed to Raft, and needs space like any other write.
        """
        meta = decode(FillRequest, request.meta)
        if request.identity is not None:
            request.identity.check(RESTORE, meta.volume, write=True)
        check_extent(meta.offset, meta.length, CHUNK_SIZE)
        length = len(request.payload)
        if length and length != meta.length:
            raise InvalidArgument(f"the payload has {length} bytes, but the request header specifies {meta.length}")
        copyset = self._context.leading_copyset(meta.group)
        if self._disk.read_only:
            raise self._disk.store_read_only()
        header = commands.fill(meta.volume, meta.chunk, meta.offset, meta.length)
        on_done = partial(reply_to_mutation, request)
        if length and self._is_space_short():
            self._space.check(copyset, (meta.chunk,))
        # A request without a payload stands for zeros, which need no space.
        if not length or copyset.chunks.exists(meta.chunk):
            self._host.submit(meta.group, header, request.payload, on_done)
        else:
            self._submit_new({meta.chunk}, copyset, meta.volume, header, request.payload, on_done)

    def _admit_write(
        self, request: Request, meta: ChunkMeta | VectorMeta, extents: list[Extent], handler: Callable[[Request], None]
    ) -> Copyset | None:
        """Check a write, and return its copyset if it may be proposed now.

        None means that the request has been dealt with: it was answered, or `handler` will be called with it again.
        """
        copyset = self._check_writer(meta)
        if _is_new_leader(copyset):
            self._context.spawn(request, self._after_election(request, copyset, handler))
            return None
        unchecked: list[int] = []
        for chunk, seq, offset, length in extents:
            check_extent(offset, length, CHUNK_SIZE)
            _check_sequence(meta.volume, seq, meta.low)
            # This raises if the chunk belongs to another volume, and returns False if its owner is not known yet.
            if not self._context.check_chunk(copyset, chunk, meta.volume, wait=False):
                unchecked.append(chunk)
        if unchecked:
            self._context.spawn(request, self._after_reading_owners(request, copyset, unchecked, handler))
            return None
        return copyset if self._admit_sn(request, copyset, meta) else None

    async def _after_reading_owners(
        self, request: Request, copyset: Copyset, chunks: list[int], handler: Callable[[Request], None]
    ) -> None:
        """Run `handler` once the replica has learned the volume of each chunk from the header of its file."""
        await gather_all([_read_owner(copyset, chunk) for chunk in chunks])
        handler(request)

    def _is_space_short(self) -> bool:
        """Return whether a peer has reported a shortage of space, or committed writes wait for space on this disk."""
        return bool(self._notices) or bool(self._with_deferred_writes)

    def _submit_new(
        self,
        chunks: set[int],
        copyset: Copyset,
        volume: int,
        header: bytes,
        payload: Buffer,
        on_done: CompletionCallback,
    ) -> None:
        """Propose a write that creates `chunks`, or raise NoSpace if any replica has no free files for this volume.

        NEW_LAYER among `chunks` stands for any growth of layers, which is admitted as long as a new chunk would be.
        """
        group = copyset.group
        self._space.check_growth(copyset, volume)
        # A chunk may take its file only when the write is applied, so `_admission` counts these until `_on_created`.
        if not self._admission.admit(group, chunks, self._space.peer_capacity(copyset)):
            # If this disk has enough free files, it is a peer that is too full.
            if self._pool.accepts_new_chunk(len(self._admission) + len(chunks)):
                raise self._space.peer_full_error(copyset)
            raise self._disk.no_space_error()
        try:
            self._host.submit(group, header, payload, partial(self._on_created, chunks, group, on_done))
        except CurveError:
            self._admission.release(group, chunks)
            raise

    def _on_created(
        self, chunks: set[int], group: int, on_done: CompletionCallback, result: Any, error: CurveError | None
    ) -> None:
        self._admission.release(group, chunks)
        on_done(result, error)

    def _on_written(
        self, request: Request, started: float, count: int, receipt: bytes, refusal: Any, error: CurveError | None
    ) -> None:
        reply_to_mutation(request, refusal, error, receipt)
        self._statistics.record_write(len(request.payload), perf_counter() - started, count)

    # ---- Discards and deletions

    def discard(self, request: Request) -> None:
        self._discard(request, commands.DISCARD_PREFIX, unpack_chunk(request.meta), is_prefetched=False)

    def delete(self, request: Request) -> None:
        whole_chunk = unpack_chunk(request.meta)._replace(offset=0, length=CHUNK_SIZE)
        self._discard(request, commands.DELETE_PREFIX, whole_chunk, is_prefetched=False)

    def _discard(self, request: Request, prefix: bytes, meta: ChunkMeta, *, is_prefetched: bool) -> None:
        """Propose the command that begins with `prefix`.

        The check of the chunk's owner needs the header of its file. If that is not in memory, it is first read in a
        thread, and this method runs again with `is_prefetched`.
        """
        _check_token(request, meta)
        copyset = self._check_writer(meta)
        if _is_new_leader(copyset):
            retry = partial(self._open_file_and_retry, prefix, meta)
            self._context.spawn(request, self._after_election(request, copyset, retry))
            return
        check_extent(meta.offset, meta.length, CHUNK_SIZE)
        _check_sequence(meta.volume, meta.seq, meta.low)
        if not self._context.check_chunk(copyset, meta.chunk, meta.volume, wait=is_prefetched):
            # The owner is not known yet. A wrong owner would have raised an error.
            self._open_file_and_retry(prefix, meta, request)
        elif self._admit_sn(request, copyset, meta):
            command = meta
            if _is_partial_discard_with_layers(copyset, meta):
                if copyset.chunks.is_closed(meta.chunk) and not is_prefetched:
                    self._open_file_and_retry(prefix, meta, request)
                    return
                # `fstrim` discards all free space again and again, which must not look like a change to backups. A
                # range without data therefore gets a command of length 0. That command is still needed, because it
                # fences older writers and late duplicates of this request.
                if self._has_no_data(copyset, meta):
                    command = meta._replace(length=0)
            self._host.submit(meta.group, prefix + command.pack(), b"", partial(self._on_discarded, request, meta))

    def _has_no_data(self, copyset: Copyset, meta: ChunkMeta) -> bool:
        """Return whether a range is certain to have no data when a command that is proposed now is applied."""
        if copyset.chunks.is_closed(meta.chunk):
            return False
        places = copyset.layers.locate(meta.chunk, meta.volume, PRESENT, mask_of(meta.offset, meta.length))
        if allocated_blocks(copyset, places):
            return False
        pending = self._host.pending_commands(meta.group, _MAX_EXAMINED_COMMANDS)
        return pending is not None and all(adds_no_data(header, meta.chunk) for header in pending)

    def _open_file_and_retry(self, prefix: bytes, meta: ChunkMeta, request: Request) -> None:
        copyset = self._context.copyset(meta.group)
        self._context.spawn(request, self._prefetch_and_discard(request, copyset, prefix, meta))

    async def _prefetch_and_discard(self, request: Request, copyset: Copyset, prefix: bytes, meta: ChunkMeta) -> None:
        await copyset.open_chunk(meta.chunk)
        self._discard(request, prefix, meta, is_prefetched=True)

    def _on_discarded(self, request: Request, meta: ChunkMeta, refusal: Any, error: CurveError | None) -> None:
        # The range may be reused for other data, so permits to read it directly (tickets) must stop working first.
        self._revocations.record_discard(meta)
        reply_to_mutation(request, refusal, error)

    # ---- Common checks

    def _check_writer(self, meta: ChunkMeta | VectorMeta) -> Copyset:
        """Return the request's copyset, or raise the reason why this writer cannot change it here."""
        copyset = self._context.leading_copyset(meta.group)
        if copyset.writers.is_fenced(meta.volume, meta.epoch, meta.generation):
            raise fenced_error(meta.volume, copyset.writers.epoch(meta.volume))
        if self._disk.read_only:
            raise self._disk.store_read_only()
        return copyset

    async def _after_election(self, request: Request, copyset: Copyset, handler: Callable[[Request], None]) -> None:
        """Run `handler` once this new leader has applied all earlier commands, which can change chunk owners."""
        await self._host.read_barrier(copyset.group)
        if _is_new_leader(copyset):
            raise self._context.not_leader_error(copyset.group)
        handler(request)

    def _admit_sn(self, request: Request, copyset: Copyset, meta: ChunkMeta | VectorMeta) -> bool:
        """Return whether a request's snapshot sequence number is acceptable. If it is too old, answer the request.

        A higher number than this copyset's is normal: the writer has learned of a new snapshot from another copyset,
        before the MDS has announced it here. Adopting it freezes the volume's chunks, which takes space.

        Raises:
            Aborted: The number is implausible, or the previous one is still unannounced too.
        """
        if not has_layers(copyset, meta):
            return True
        snapshots = copyset.layers.volumes.get(meta.volume) or VolumeCuts()
        if meta.sn < snapshots.sn:
            refusal = old_sequence_error(meta.volume, snapshots.sn)
            # While a group of volumes is being snapshotted, the replies to their writes wait until all volumes are
            # frozen. The refusal reveals the new number, so it waits too.
            reply_to_mutation(request, copyset.holds.wrap(meta.volume, refusal), None)
            return False
        if meta.sn > snapshots.sn:
            # The MDS derives the numbers from the time. A forged, higher one would block the next snapshot.
            highest_plausible = max(snapshots.confirmed_sn, int(self._cluster_clock.wall())) + 1
            if snapshots.is_unannounced or meta.sn > highest_plausible:
                raise unannounced_sequence_error(meta.volume, meta.sn)
        return True


def _check_token(request: Request, meta: ChunkMeta | VectorMeta) -> None:
    """Raise an error unless the client's token permits it to change the volume in this epoch."""
    if request.identity is not None:
        request.identity.check(VOLUME, meta.volume, write=True, epoch=meta.epoch)


async def _read_owner(copyset: Copyset, chunk: int) -> None:
    await copyset.open_chunk(chunk)
    # The replica remembers the result, even if the file is closed again.
    copyset.owner(chunk)


def _is_new_leader(copyset: Copyset) -> bool:
    """Return whether the leader has yet to apply an entry of its own term, and so may lack earlier commands."""
    return copyset.applied_term != copyset.term


def _is_partial_discard_with_layers(copyset: Copyset, meta: ChunkMeta) -> bool:
    """Return whether a discard affects part of a chunk whose volume has had snapshots, and which is not a clone.

    A discard of a whole chunk frees its file, and one in a clone hides its source, so these matter even without data.
    """
    layers = copyset.layers
    if meta.length == CHUNK_SIZE or meta.volume not in layers.volumes:
        return False
    return layers.stack(meta.chunk, meta.volume).origin is None


def _destination(copyset: Copyset, meta: ChunkMeta | VectorMeta, chunk: int, offset: int, length: int) -> int:
    """Return the ID of the file that a write to a volume with layers goes to, or NEW_LAYER if a layer must grow."""
    snapshots = copyset.layers.volumes.get(meta.volume)
    # A write with a new snapshot sequence number will freeze the chunk's present files when it is applied.
    if snapshots is None or meta.sn > snapshots.sn:
        return NEW_LAYER
    return copyset.layers.destination(chunk, meta.volume, offset, length)


def _check_sequence(volume: int, seq: int, low: int) -> None:
    """Validate a mutation's sequence number, and reject it if the writer has too many requests outstanding."""
    if seq < 1 or not volume:
        raise InvalidArgument(f"invalid volume ID {volume} or sequence number {seq}: both must be at least 1")
    if seq - low >= MAX_WINDOW:
        raise Overloaded(
            f"this writer has {MAX_WINDOW} unacknowledged requests, which is the limit",
            todo="Wait for the oldest ones to complete",
        )
