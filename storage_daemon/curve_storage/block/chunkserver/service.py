"""Handle the chunkserver's data-plane requests, turning them into Raft proposals or local reads.

A write is proposed with the request's own payload buffer and answered from the proposal's callback, so it needs no
task. A read must see every committed write. The leader's *lease* guarantees that without contacting other members, and
otherwise a *read barrier* waits until it is true. A read is answered directly in the handler if the lease is valid and
the data is in the page cache. Only requests that must wait for a barrier, the disk or another replica get a task.

A committed write cannot be refused for lack of space, so the leader checks beforehand that every replica has room.
Peers report their free space in *notices*, and a replica that is full nevertheless keeps committed writes in memory as
*deferred writes*. The *pool* is this disk's stock of preallocated chunk files.

`request.identity` holds the claims of the client's token, and is None if the server requires no tokens. The
*unrestored* blocks of a volume that is being restored are those that are still only in the backup.

The fields of a request's header, `meta`, are described in `wire.messages`. `sn` is the volume's snapshot sequence
number, which is 0 in a read of the current contents. `seq` numbers a writer's requests. The recurring test `meta.sn or
volume in copyset.layers.volumes` asks whether the volume has snapshots or is a clone, in which case a chunk may be
stored in several files, its *layers* (see `copyset.layer_stack`).

The callback of a proposal gets two outcomes: `refusal`, with which the state machine has rejected the committed
command, and `error`, if Raft could not commit it.

A read calls `request.reserve_reply` before it reads any data, which limits the memory that unread replies can take.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from time import perf_counter
from typing import Any, Final

import msgspec

from curve_storage.aio.tasks import TaskSet, gather_all
from curve_storage.block.chunkserver.copyset import commands
from curve_storage.block.chunkserver.copyset.holds import HeldResult
from curve_storage.block.chunkserver.copyset.layer_stack import NEW_LAYER, PRESENT, is_layer
from curve_storage.block.chunkserver.copyset.registry import BlockCopysets
from curve_storage.block.chunkserver.copyset.state_machine import Copyset, fenced_error, not_allocated_error
from curve_storage.block.chunkserver.copyset.volume_cuts import (
    VolumeCuts,
    old_sequence_error,
    unannounced_sequence_error,
)
from curve_storage.block.chunkserver.copyset.writer_table import MAX_WINDOW
from curve_storage.block.chunkserver.disk.block_bitmap import mask_of, to_bitmap
from curve_storage.block.chunkserver.disk.chunk_file import BLOCKS, TABLE_SIZE, read_buffer
from curve_storage.block.chunkserver.disk.file_pool import ChunkPool
from curve_storage.block.chunkserver.disk.monitor import DiskMonitor
from curve_storage.block.chunkserver.integrity.layered_read import locate, read_view, read_view_into
from curve_storage.block.chunkserver.integrity.repair import FetchRequest, Repairer
from curve_storage.block.chunkserver.integrity.verified_read import (
    ensure_durable,
    read,
    read_cached,
    read_checked,
    read_deferred_for_peer,
    read_into,
)
from curve_storage.block.chunkserver.messages import (
    AllocateMeta,
    ChunkOfGroup,
    DeleteVolumeMeta,
    FenceMeta,
    GroupMeta,
    decode,
)
from curve_storage.block.chunkserver.space.admission import ChunkAdmission
from curve_storage.block.chunkserver.space.peer_chunks import PeerChunkCache
from curve_storage.block.chunkserver.space.peer_space import OfflineMembers, SpaceNotices
from curve_storage.block.chunkserver.statistics import IoStatistics
from curve_storage.block.chunkserver.ticket_revocations import TicketRevocations
from curve_storage.clock import Clock
from curve_storage.consensus.api import Buffer, CompletionCallback, ConsensusHost
from curve_storage.errors import (
    Aborted,
    ChunkNotExist,
    Corruption,
    CurveError,
    DiskFailed,
    Internal,
    InvalidArgument,
    NotFound,
    NotLeader,
    Overloaded,
    PermissionDenied,
    Unavailable,
)
from curve_storage.telemetry import logs
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE
from curve_storage.wire.messages import (
    MAX_PAYLOAD,
    ChunkMeta,
    Extent,
    MessageType,
    VectorMeta,
    split_group,
    unpack_chunk,
    unpack_vector,
)
from curve_storage.wire.restores import FillRequest, UnrestoredRequest
from curve_storage.wire.server import Request, Server
from curve_storage.wire.token import RESTORE, VOLUME

_MAX_READ_LENGTH: Final = MAX_PAYLOAD[MessageType.CHUNK_READ]
_BLOCK_MASK: Final = BLOCK_SIZE - 1

log: Final = logs.get("service")
_encode: Final = msgspec.msgpack.Encoder().encode


class ChunkService:
    """The request handlers of a chunkserver. While `loading` is true, requests for unknown copysets are retryable."""

    def __init__(
        self,
        host: ConsensusHost,
        copysets: BlockCopysets,
        pool: ChunkPool,
        disk: DiskMonitor,
        repairer: Repairer,
        statistics: IoStatistics,
        cluster_clock: Clock,
    ) -> None:
        self._host = host
        self._cluster_clock = cluster_clock
        self._groups = copysets.by_group
        self._pool = pool
        self._admission = ChunkAdmission(pool)
        self._notices = host.notices
        self._with_deferred_writes = copysets.with_deferred_writes
        self._peer_chunks = PeerChunkCache(repairer.has_file)
        absent = OfflineMembers(host.last_notices, copysets.by_group)
        self.space = SpaceNotices(pool, host.notices, copysets.with_deferred_writes, self._peer_chunks, absent)
        host.notice = self.space.local_notice
        self._disk = disk
        self._repairer = repairer
        self._statistics = statistics
        self._tasks = TaskSet()
        self.revocations = TicketRevocations()
        self.loading = True

    def register(self, server: Server) -> None:
        """Register the handlers, each with the token scope that it requires."""
        kind = MessageType
        server.handle(kind.CHUNK_WRITE, self.write, scope="volume")
        server.handle(kind.CHUNK_READ, self.read, scope="any")
        server.handle(kind.CHUNK_WRITEV, self.write_vector, scope="volume")
        server.handle(kind.CHUNK_READV, self.read_vector, scope="any")
        server.handle(kind.CHUNK_DISCARD, self.discard, scope="volume")
        server.handle(kind.CHUNK_DELETE, self.delete, scope="volume")
        server.handle(kind.CHUNK_FILL, self.fill, scope=RESTORE)
        server.handle(kind.UNRESTORED, self.unrestored, scope=RESTORE)
        server.handle(kind.CHUNK_CHECKSUMS, self.checksums, scope="any")
        server.handle(kind.CHUNK_FETCH, self.fetch, scope="cluster")
        server.handle(kind.FENCE, self.fence, scope="cluster")
        server.handle(kind.ALLOCATE, self.allocate, scope="cluster")
        server.handle(kind.DELETE_VOLUME, self.delete_volume, scope="cluster")
        server.handle(kind.GET_LEADER, self.get_leader, scope="any")

    async def stop(self) -> None:
        await self._peer_chunks.stop()
        await self._tasks.cancel_and_wait()

    # ---- Mutations

    def write(self, request: Request) -> None:
        started = perf_counter()
        meta = unpack_chunk(request.meta)
        length = len(request.payload)
        if length != meta.length:
            raise InvalidArgument(f"the payload has {length} bytes, but the request header specifies {meta.length}")
        copyset = self._admit(request, meta, [(meta.chunk, meta.seq, meta.offset, length)], self.write)
        if copyset is None:
            return
        file = meta.chunk
        if meta.sn or meta.volume in copyset.layers.volumes:
            file = _destination(copyset, meta, meta.chunk, meta.offset, length)
        # Both are empty unless a peer is short of space, or writes wait for space on this disk.
        if self._notices or self._with_deferred_writes:
            self.space.check(copyset, (file,))
        header = commands.WRITE_PREFIX + request.meta
        on_done = partial(self._on_written, request, started, 1)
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
        copyset = self._admit(request, meta, extents, self.write_vector)
        if copyset is None:
            return
        on_done = partial(self._on_written, request, started, len(extents))
        header = commands.WRITEV_PREFIX + request.meta
        files = [chunk for chunk, _seq, _offset, _length in extents]
        if meta.sn or meta.volume in copyset.layers.volumes:
            # After a snapshot or in a clone, a write can go to a layer file instead of the chunk file.
            files = [_destination(copyset, meta, chunk, offset, length) for chunk, _seq, offset, length in extents]
        if self._notices or self._with_deferred_writes:
            self.space.check(copyset, files)
        new = {file for file in files if not copyset.chunks.exists(file)}
        if new:
            self._submit_new(new, copyset, meta.volume, header, request.payload, on_done)
        else:
            self._host.submit(meta.group, header, request.payload, on_done)

    def _admit(
        self,
        request: Request,
        meta: ChunkMeta | VectorMeta,
        extents: list[Extent],
        retry: Callable[[Request], None],
        wait: bool = True,
    ) -> Copyset | None:
        """Check a write, discard or deletion. Return its copyset if it may be proposed now, or raise the refusal.

        None means that the caller has nothing left to do, for one of three reasons:

        - The leader is newly elected. `retry` is called once it has applied all earlier entries.
        - `wait` is false, and a chunk's owner would have to be read from the disk. `retry` is called at once, to read
          it in a thread. With `wait`, which writes use, that read blocks the event loop instead.
        - The request's `sn` is too old. The refusal has been sent or queued.

        The state machine checks the writer again, because commands that are still in flight may fence it.
        """
        volume = meta.volume
        if request.identity is not None:
            request.identity.check(VOLUME, volume, write=True, epoch=meta.epoch)
        copyset = self._group(meta.group)
        if not copyset.leader:
            raise self._not_leader(meta.group)
        if copyset.writers.is_fenced(volume, meta.epoch, meta.generation):
            raise fenced_error(volume, copyset.writers.epoch(volume))
        if self._disk.read_only:
            raise self._disk.store_read_only()
        # A new leader has not applied all earlier entries until it applies one of its own term.
        if copyset.applied_term != copyset.term:
            self.spawn(request, self._after_election(request, copyset, retry))
            return None
        for chunk, seq, offset, length in extents:
            _check_extent(offset, length, CHUNK_SIZE)
            _check_sequence(volume, seq, meta.low)
            if not self.check_chunk(copyset, chunk, volume, wait):
                retry(request)
                return None
        if (meta.sn or volume in copyset.layers.volumes) and not self._admit_sn(request, copyset, meta):
            return None
        return copyset

    def _admit_sn(self, request: Request, copyset: Copyset, meta: ChunkMeta | VectorMeta) -> bool:
        """Return whether a mutation's snapshot sequence number is current. If it is too old, answer the request.

        `cuts` is this copyset's record of the volume's snapshots. `cuts.sn` is the number that writes must carry, and
        `cuts.confirmed_sn` is the highest that came from the MDS. They differ (`is_unannounced`) if a writer has
        learned of a new snapshot from another copyset, and brought its number here first.

        A higher number freezes the volume's chunks here too, which takes space. This therefore raises Aborted if the
        number is implausible, or if the previous one is still unannounced.
        """
        cuts = copyset.layers.volumes.get(meta.volume) or VolumeCuts()
        if meta.sn < cuts.sn:
            refusal = old_sequence_error(meta.volume, cuts.sn)
            # While a group of volumes is being snapshotted, the replies to their writes are *held* until all volumes
            # are frozen. The refusal reveals the new number, so it is held too.
            self._reply_to_mutation(request, copyset.holds.wrap(meta.volume, refusal), None)
            return False
        if meta.sn > cuts.sn and (
            cuts.is_unannounced
            # The MDS derives snapshot numbers from the time. A forged, higher number would block the next snapshot.
            or meta.sn > max(cuts.confirmed_sn, int(self._cluster_clock.wall())) + 1
        ):
            raise unannounced_sequence_error(meta.volume, meta.sn)
        return True

    async def _after_election(self, request: Request, copyset: Copyset, handler: Callable[[Request], None]) -> None:
        """Run `handler` once this new leader has applied all earlier commands, which can change chunk owners."""
        await self._host.read_barrier(copyset.group)
        if copyset.applied_term != copyset.term:
            raise self._not_leader(copyset.group)
        handler(request)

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
        self.space.check_growth(copyset, volume)
        # A chunk may take its file only when the write is applied, so `_admission` counts these until `_on_created`.
        if not self._admission.admit(group, chunks, self.space.peer_capacity(copyset)):
            # If this disk has enough free files, it is a peer that is too full.
            if self._pool.accepts_new_chunk(len(self._admission) + len(chunks)):
                raise self.space.peer_full_error(copyset)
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

    def _on_written(self, request: Request, started: float, count: int, refusal: Any, error: CurveError | None) -> None:
        self._reply_to_mutation(request, refusal, error)
        self._statistics.record_write(len(request.payload), perf_counter() - started, count)

    def discard(self, request: Request) -> None:
        self._chunk_mutation(request, commands.DISCARD_PREFIX)

    def delete(self, request: Request) -> None:
        self._chunk_mutation(request, commands.DELETE_PREFIX)

    def _chunk_mutation(self, request: Request, prefix: bytes, wait: bool = False) -> None:
        """Propose a discard or a deletion.

        The first attempt does not `wait` for the disk. If `_admit` asks for a retry, the chunk's header is read in a
        thread, and the second attempt runs with `wait`.
        """
        meta = unpack_chunk(request.meta)
        if prefix is commands.DELETE_PREFIX:
            meta = meta._replace(offset=0, length=CHUNK_SIZE)
        retry = partial(self._retry_mutation, prefix, meta)
        if self._admit(request, meta, [(meta.chunk, meta.seq, meta.offset, meta.length)], retry, wait) is not None:
            header = prefix + meta.pack()
            self._host.submit(meta.group, header, b"", partial(self._on_discarded, request, meta))

    def _on_discarded(self, request: Request, meta: ChunkMeta, refusal: Any, error: CurveError | None) -> None:
        # The range may be reused for other data, so permits to read it directly (tickets) must stop working first.
        self.revocations.record_discard(meta)
        self._reply_to_mutation(request, refusal, error)

    def _retry_mutation(self, prefix: bytes, meta: ChunkMeta, request: Request) -> None:
        self.spawn(request, self._mutate_after_prefetch(request, prefix, self._group(meta.group), meta.chunk))

    async def _mutate_after_prefetch(self, request: Request, prefix: bytes, copyset: Copyset, chunk: int) -> None:
        await copyset.chunks.prefetch(chunk, copyset.context.io)
        self._chunk_mutation(request, prefix, wait=True)

    def fence(self, request: Request) -> None:
        """Propose a fence that rejects the volume's requests from older epochs."""
        meta = decode(FenceMeta, request.meta)
        # As in the other handlers that ignore its result, this call raises the error for an unknown copyset.
        self._group(meta.group)
        self._host.submit(
            meta.group, commands.fence(meta.volume, meta.epoch), b"", partial(self._reply_to_mutation, request)
        )

    def allocate(self, request: Request) -> None:
        """Handle the MDS's request to record which volume each of a copyset's chunks is allocated to."""
        meta = decode(AllocateMeta, request.meta)
        self._group(meta.group)
        header, payload = commands.allocate(meta.chunks, meta.unrestored, meta.generation)
        self._host.submit(meta.group, header, payload, partial(self._reply_to_mutation, request))

    def fill(self, request: Request) -> None:
        """Handle a request that writes backup data to the blocks in a range that have not been restored yet.

        It is proposed to Raft, and needs space like any other write.
        """
        meta = decode(FillRequest, request.meta)
        if request.identity is not None:
            request.identity.check(RESTORE, meta.volume, write=True)
        _check_extent(meta.offset, meta.length, CHUNK_SIZE)
        length = len(request.payload)
        if length and length != meta.length:
            raise InvalidArgument(f"the payload has {length} bytes, but the request header specifies {meta.length}")
        copyset = self.leading_copyset(meta.group)
        if self._disk.read_only:
            raise self._disk.store_read_only()
        header = commands.fill(meta.volume, meta.chunk, meta.offset, meta.length)
        on_done = partial(self._reply_to_mutation, request)
        file = meta.chunk
        if meta.volume in copyset.layers.volumes:
            file = copyset.layers.destination(meta.chunk, meta.volume, meta.offset, meta.length)
        if length and (self._notices or self._with_deferred_writes):
            self.space.check(copyset, (file,))
        # A request without a payload stands for zeros, which need no space.
        if not length or copyset.chunks.exists(file):
            self._host.submit(meta.group, header, request.payload, on_done)
        else:
            self._submit_new({file}, copyset, meta.volume, header, request.payload, on_done)

    def unrestored(self, request: Request) -> None:
        """Report which blocks of some chunks have not been copied from the backup yet. This is a linearizable read."""
        self.spawn(request, self._unrestored(request, decode(UnrestoredRequest, request.meta)))

    async def _unrestored(self, request: Request, meta: UnrestoredRequest) -> None:
        if request.identity is not None:
            request.identity.check(RESTORE, meta.volume, write=False)
        copyset = self.leading_copyset(meta.group)
        await self._host.read_barrier(meta.group)
        allocations = copyset.allocations
        for chunk in meta.chunks:
            if not allocations.permits(chunk, meta.volume):
                raise not_allocated_error(chunk, meta.volume)
        request.reply(b"", _encode([to_bitmap(allocations.unrestored.get(chunk, 0)) for chunk in meta.chunks]))

    def delete_volume(self, request: Request) -> None:
        self.spawn(request, self._delete_volume(request, decode(DeleteVolumeMeta, request.meta)))

    async def _delete_volume(self, request: Request, meta: DeleteVolumeMeta) -> None:
        """Delete a volume's chunks from a copyset, skipping any listed chunk that belongs to another volume."""
        copyset = self.leading_copyset(meta.group)
        await self._host.read_barrier(meta.group)
        for chunk in meta.chunks:
            if copyset.chunks.exists(chunk):
                await copyset.chunks.prefetch(chunk, copyset.context.io)
        # `owner` may read a chunk's header, which is why those were prefetched. It returns 0 if the owner is unknown.
        own = [chunk for chunk in meta.chunks if copyset.owner(chunk) in (0, meta.volume)]
        self._group(meta.group)  # The replica may have been removed in the meantime.
        header, payload = commands.delete_volume(meta.volume, own, copyset.writers.expired_tombstones())
        self._host.submit(meta.group, header, payload, partial(self._reply_to_mutation, request))

    def _reply_to_mutation(
        self, request: Request, refusal: HeldResult | CurveError | None, error: CurveError | None
    ) -> None:
        """Send the reply to a mutation immediately, without waiting for its data to be written to the chunk file."""
        # The volume is part of a group snapshot in progress. The reply is sent when that hold ends.
        if isinstance(refusal, HeldResult):
            refusal.after_hold(partial(self._reply_to_mutation, request, refusal.refusal, error))
            return
        error = error or refusal
        if error is None:
            request.reply(flush=True)
        else:
            request.fail(error)
            request.flush()

    def check_chunk(self, copyset: Copyset, chunk: int, volume: int, wait: bool = True) -> bool:
        """Raise PermissionDenied if the chunk is allocated to another volume, or another volume has written it.

        Return True if the check passed, or False if `wait` is false and the check would have to read the disk. Chunks
        that are allocated to no volume are refused when a command is applied, because this replica may not have applied
        the allocation yet.
        """
        # Layers have IDs from NEW_LAYER upwards, and no client may address one as a chunk. The comparison only saves a
        # call.
        if copyset.allocations.is_foreign(chunk, volume) or (chunk >= NEW_LAYER and is_layer(chunk)):
            raise not_allocated_error(chunk, volume)
        try:
            owner = copyset.owner(chunk, wait)
        except BlockingIOError:
            return False
        except DiskFailed as error:
            self._disk.failed(error)
            raise
        if owner and owner != volume:
            raise PermissionDenied(f"chunk {chunk} belongs to volume {owner}, but the request is for volume {volume}")
        return True

    async def read_range(
        self, copyset: Copyset, meta: ChunkMeta | VectorMeta, chunk: int, offset: int, length: int
    ) -> Buffer:
        """Read a range of one of the volume's chunks, verifying checksums and repairing bad blocks.

        Raises PermissionDenied for another volume's chunk, or any error of `layered_read.read_view`.
        """
        volume = meta.volume
        await copyset.chunks.prefetch(chunk, copyset.context.io)
        self.check_chunk(copyset, chunk, volume)
        if copyset.allocations.unrestored:
            copyset.allocations.check_restored(chunk, offset, length)
        data: Buffer
        if meta.sn or volume in copyset.layers.volumes:
            blocks = mask_of(offset, length)
            data = await read_view(copyset, chunk, volume, _view(meta), blocks, self._repairer, self._host.read_barrier)
        else:
            data = await read(copyset, chunk, offset, length, self._repairer)
        self.check_chunk(copyset, chunk, volume)  # Another volume may have created the chunk during the read.
        return data

    # ---- Reads

    def _check_reader(self, request: Request, meta: ChunkMeta | VectorMeta) -> Copyset:
        """Check a read's token and epoch, and return its copyset. Leadership is left to the caller."""
        if request.identity is not None:
            if meta.sn:
                request.identity.check_snapshot(meta.volume, _view(meta))
            else:
                request.identity.check(VOLUME, meta.volume, write=False)
        copyset = self._group(meta.group)
        _check_epoch(copyset, meta)
        return copyset

    def read(self, request: Request) -> None:
        started = perf_counter()
        meta = unpack_chunk(request.meta)
        _check_extent(meta.offset, meta.length, _MAX_READ_LENGTH)
        copyset = self._check_reader(request, meta)
        request.reserve_reply(meta.length)
        leased = self._host.lease_valid(meta.group)
        if leased:
            data = self.read_without_waiting(copyset, meta)
            if data is not None:
                request.reply(b"", data)
                self._statistics.record_read(meta.length, perf_counter() - started, 1)
                return
        else:
            # Refuse another volume's chunk at once if that needs no disk. The slow path checks again in any case.
            self.check_chunk(copyset, meta.chunk, meta.volume, False)
            if not copyset.leader:
                raise self._not_leader(meta.group)
        self.spawn(request, self._read_slow_path(request, copyset, meta, started, leased))

    def read_without_waiting(self, copyset: Copyset, meta: ChunkMeta) -> Buffer | None:
        """Read and verify a range of a chunk, or return None if that would wait for the disk or another replica."""
        if not self.check_chunk(copyset, meta.chunk, meta.volume, False):
            return None
        if copyset.allocations.unrestored:
            copyset.allocations.check_restored(meta.chunk, meta.offset, meta.length)
        try:
            if meta.sn or meta.volume in copyset.layers.volumes:
                return _read_view_cached(copyset, meta)
            return read_cached(copyset, meta.chunk, meta.offset, meta.length)
        except DiskFailed as error:
            self._disk.failed(error)
            raise

    async def _read_slow_path(
        self, request: Request, copyset: Copyset, meta: ChunkMeta, started: float, leased: bool
    ) -> None:
        if not leased:
            await self._host.read_barrier(meta.group)
            # The entries that were applied during the barrier may have fenced this reader.
            _check_epoch(copyset, meta)
        data = await self.read_range(copyset, meta, meta.chunk, meta.offset, meta.length)
        request.reply(b"", data)
        self._statistics.record_read(meta.length, perf_counter() - started, 1)

    def read_vector(self, request: Request) -> None:
        """Serve a batch of reads in one reply. Chunks that were never written read as zeros."""
        started = perf_counter()
        meta, extents = unpack_vector(request.meta)
        total = 0
        for _, _, offset, length in extents:
            _check_extent(offset, length, _MAX_READ_LENGTH)
            total += length
        if total > _MAX_READ_LENGTH:
            raise InvalidArgument(
                f"the batch reads {total} bytes, but at most {_MAX_READ_LENGTH} are allowed", todo="Split the request"
            )
        copyset = self._check_reader(request, meta)
        leased = self._host.lease_valid(meta.group)
        if not leased and not copyset.leader:
            raise self._not_leader(meta.group)
        request.reserve_reply(total)
        target = memoryview(read_buffer(total))
        # The extents that cannot be read without waiting, each with its position in `target`.
        remaining: list[tuple[Extent, int]] = []
        start = 0
        for extent in extents:
            chunk, _, offset, length = extent
            known = self.check_chunk(copyset, chunk, meta.volume, False)
            if not (leased and known and self._read_into(copyset, meta, chunk, offset, target[start : start + length])):
                remaining.append((extent, start))
            start += length
        if remaining:
            self.spawn(
                request, self._read_remaining(request, copyset, meta, target, remaining, started, len(extents), leased)
            )
            return
        request.reply(b"", target, flush=True)
        self._statistics.record_read(total, perf_counter() - started, len(extents))

    def _read_into(self, copyset: Copyset, meta: VectorMeta, chunk: int, offset: int, target: memoryview) -> bool:
        if copyset.allocations.unrestored:
            copyset.allocations.check_restored(chunk, offset, len(target))
        try:
            if meta.sn or meta.volume in copyset.layers.volumes:
                return read_view_into(copyset, chunk, meta.volume, _view(meta), offset, target)
            return read_into(copyset, chunk, offset, target)
        except DiskFailed as error:
            self._disk.failed(error)
            raise

    async def _read_remaining(
        self,
        request: Request,
        copyset: Copyset,
        meta: VectorMeta,
        target: memoryview,
        remaining: list[tuple[Extent, int]],
        started: float,
        count: int,
        leased: bool,
    ) -> None:
        """Concurrently read the extents that need the disk or another replica into `target`, then reply."""
        if not leased:
            await self._host.read_barrier(meta.group)
            _check_epoch(copyset, meta)

        async def fill(extent: Extent, start: int) -> None:
            chunk, _, offset, length = extent
            try:
                target[start : start + length] = await self.read_range(copyset, meta, chunk, offset, length)
            except ChunkNotExist:
                target[start : start + length] = bytes(length)

        await gather_all([fill(*each) for each in remaining])
        # Under load, the replies of this iteration of the event loop share one system call.
        request.reply(b"", target, flush=len(self._tasks) == 1)
        self._statistics.record_read(len(target), perf_counter() - started, count)

    def checksums(self, request: Request) -> None:
        """Return the local replica's checksum table for a chunk, whether or not it leads, to compare replicas."""
        meta = decode(ChunkOfGroup, request.meta)
        copyset = self._group(meta.group)
        self._check_owner(request, copyset, meta.chunk)
        if meta.chunk in copyset.layers.stacks and request.identity is not None and not request.identity.cluster:
            raise PermissionDenied(
                f"the file of chunk {meta.chunk} may hold data of snapshots, so its checksums need a cluster token"
            )
        chunk = copyset.chunks.get(meta.chunk)
        if chunk is None:
            raise ChunkNotExist("there is no such chunk on this chunkserver", where=f"chunk {meta.chunk}")
        request.reserve_reply(TABLE_SIZE)
        request.reply(b"", chunk.entries(0, BLOCKS))

    def _check_owner(self, request: Request, copyset: Copyset, chunk: int) -> None:
        """Raise PermissionDenied unless the request's token may read the volume that the chunk belongs to."""
        identity = request.identity
        if identity is None or identity.cluster:
            return
        if is_layer(chunk):
            raise not_allocated_error(chunk, identity.number)
        for volume in (copyset.allocations.volumes.get(chunk, 0), copyset.owner(chunk)):
            if volume:
                identity.check(VOLUME, volume, write=False)

    def fetch(self, request: Request) -> None:
        """Handle another replica's request for checksum-verified blocks, which it needs for a repair.

        See `FetchRequest`.
        """
        self.spawn(request, self._fetch(request, decode(FetchRequest, request.meta)))

    async def _fetch(self, request: Request, meta: FetchRequest) -> None:
        _check_extent(meta.offset, meta.length, _MAX_READ_LENGTH)
        # A peer that is about to drop its own copy asks for data that would survive a power failure here.
        copyset = await ensure_durable(self._group(meta.group), meta)
        where = f"chunkserver {self._host.member_id} chunk {meta.chunk}"
        # `meta.applied` is the log index that a copy must have reached to be current for the peer.
        if copyset.applied < meta.applied:
            raise Unavailable(
                "cannot supply data for a repair: this replica is behind in applying the Raft log",
                where=where,
                todo="Retry in a moment",
            )
        first = meta.offset // BLOCK_SIZE
        count = meta.length // BLOCK_SIZE
        if copyset.has_deferred_writes and meta.chunk in copyset.deferred:
            request.reply(*await read_deferred_for_peer(copyset, meta, where))
            return
        if meta.chunk in copyset.chunks.missing_chunks:
            # Unlike Unavailable, this error tells the peer that a retry here is pointless.
            raise Corruption("cannot serve the repair request: this replica also lacks the chunk's data", where=where)
        data: Buffer | None = None
        # `data` stays None if the file is closed or replaced during the read.
        while data is None:
            chunk = copyset.chunks.get(meta.chunk)
            if chunk is None:
                # The chunk was never written, so every block has the checksum 0 and there is no data.
                request.reply(bytes(4 * count))
                return
            data, bad = await read_checked(copyset, chunk, meta.offset, meta.length)
            if data is not None and bad:
                raise Corruption(
                    f"cannot supply data for a repair: blocks {bad[:8]} are bad on this replica too", where=where
                )
            # Do not await from here on: a write in between would make the checksums differ from the data.
            if data is not None:
                request.reply(chunk.entries(first, count), data)

    def get_leader(self, request: Request) -> None:
        meta = decode(GroupMeta, request.meta)
        self._group(meta.group)
        status = self._host.status(meta.group)
        request.reply(_encode({"leader": status.leader, "term": status.term}))

    # ---- Shared helpers

    def _group(self, group: int) -> Copyset:
        """Return the local replica of a Raft group. Raise Unavailable during startup, or NotFound, if there is none."""
        copyset = self._groups.get(group)
        if copyset is None:
            pool, number = split_group(group)
            if self.loading:
                raise Unavailable("the chunkserver is starting", where=f"copyset {pool}/{number}", todo="Retry")
            raise NotFound(
                "this chunkserver holds no such copyset", where=f"copyset {pool}/{number}", todo="Ask the MDS again"
            )
        return copyset

    def leading_copyset(self, group: int) -> Copyset:
        """Return a copyset that this chunkserver leads, or raise the error that sends the client elsewhere."""
        copyset = self._group(group)
        if not copyset.leader:
            raise self._not_leader(group)
        return copyset

    def _not_leader(self, group: int) -> NotLeader:
        leader = self._host.status(group).leader
        hint = str(leader) if leader and leader != self._host.member_id else ""
        return NotLeader("another chunkserver leads this copyset", leader=hint, where=f"copyset {group:#x}")

    def spawn(self, request: Request, work: Coroutine[Any, Any, None]) -> None:
        """Serve a request in a task, and answer it with the error if `work` fails."""
        self._tasks.spawn(self._guarded(request, work))

    async def _guarded(self, request: Request, work: Coroutine[Any, Any, None]) -> None:
        """Run `work`, and make sure that the request is answered if it fails or is cancelled."""
        try:
            await work
        except CurveError as error:
            if isinstance(error, DiskFailed):
                self._disk.failed(error)
            if not request.answered:
                request.fail(error)
        except asyncio.CancelledError:
            if not request.answered:
                request.fail(Aborted("this chunkserver is stopping", todo="Retry at the new leader"))
            raise
        except Exception as error:
            log.exception(
                "unexpected exception in a request handler; returning an internal error",
                type=request.type,
                peer=request.peer,
            )
            if not request.answered:
                request.fail(Internal(f"{type(error).__name__}: {error}", todo="See this chunkserver's log"))


def _view(meta: ChunkMeta | VectorMeta) -> int:
    """Return the snapshot that a read asks for, or PRESENT. A read sends the snapshot's number plus 1 as `sn`."""
    return meta.sn - 1 if meta.sn else PRESENT


def _read_view_cached(copyset: Copyset, meta: ChunkMeta) -> Buffer | None:
    """Do what `read_cached` does for a snapshot, or for a volume that has layers."""
    if not locate(copyset, meta.chunk, meta.volume, _view(meta), mask_of(meta.offset, meta.length)):
        raise ChunkNotExist("the range has no data", where=f"chunk {meta.chunk}")
    target = memoryview(read_buffer(meta.length))
    return target if read_view_into(copyset, meta.chunk, meta.volume, _view(meta), meta.offset, target) else None


def _destination(copyset: Copyset, meta: ChunkMeta | VectorMeta, chunk: int, offset: int, length: int) -> int:
    """Return the file that a write to a volume with snapshots needs space in (see `LayerTable.destination`)."""
    cuts = copyset.layers.volumes.get(meta.volume)
    # A write with a new snapshot sequence number will freeze the chunk's present files when it is applied.
    if cuts is None or meta.sn > cuts.sn:
        return NEW_LAYER
    return copyset.layers.destination(chunk, meta.volume, offset, length)


def _check_epoch(copyset: Copyset, meta: ChunkMeta | VectorMeta) -> None:
    # A snapshot never changes, so a new attachment of its volume does not fence its readers.
    if meta.epoch < copyset.writers.epoch(meta.volume) and not meta.sn:
        raise fenced_error(meta.volume, copyset.writers.epoch(meta.volume))


def _check_sequence(volume: int, seq: int, low: int) -> None:
    """Validate a mutation's sequence number, and reject it if the writer has too many requests outstanding."""
    if seq < 1 or not volume:
        raise InvalidArgument(f"invalid volume ID {volume} or sequence number {seq}: both must be at least 1")
    if seq - low >= MAX_WINDOW:
        raise Overloaded(
            f"this writer has {MAX_WINDOW} unacknowledged requests, which is the limit",
            todo="Wait for the oldest ones to complete",
        )


def _check_extent(offset: int, length: int, max_length: int) -> None:
    if offset < 0 or (offset | length) & _BLOCK_MASK or not 0 < length <= max_length or offset + length > CHUNK_SIZE:
        raise InvalidArgument(
            f"invalid offset {offset} or length {length}: both must be multiples of {BLOCK_SIZE} within a chunk of "
            f"{CHUNK_SIZE} bytes, and the length must be at most {max_length}",
            todo="Split the request",
        )
