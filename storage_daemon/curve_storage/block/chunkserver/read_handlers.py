"""Serve the reads of clients at the copyset's leader.

A read must see every committed write. While the leader's *lease* is valid, no other leader can have been elected, so
the leader reads without contacting other members. Otherwise, a *read barrier* confirms the leadership and waits until
the committed entries are applied. A read is answered directly in the handler if it needs no barrier (`leased`) and the
data is in the page cache. Only a read that must wait for a barrier, the disk or another replica gets a task.

`request.identity` holds the claims of the client's token, and is None if the server requires no tokens. A handler calls
`request.reserve_reply` before it reads any data, which limits the memory that unread replies can take.
`check_chunk` raises an error for another volume's chunk. With `wait=False`, it returns False instead of reading the
disk to find the chunk's owner.

A *view* is what a read asks for: one of the volume's snapshots, or its PRESENT contents. If the volume has had
snapshots or is a clone, a view of a chunk is assembled from several files, its *layers*. The *unrestored* blocks of a
volume that is being restored are still only in the backup, so a read of them is refused.

A volume's *epoch* rises each time the volume is attached. A reader with an older epoch is *fenced*: refused.
"""

from time import perf_counter
from typing import Final

from curve_storage.aio.tasks import gather_all
from curve_storage.block.chunkserver.copyset.entry_effects import writes_only_elsewhere
from curve_storage.block.chunkserver.copyset.layer_stack import PRESENT
from curve_storage.block.chunkserver.copyset.replicated_state import fenced_error
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk.block_bitmap import mask_of
from curve_storage.block.chunkserver.disk.chunk_file import read_buffer
from curve_storage.block.chunkserver.handler_context import HandlerContext, check_extent, has_layers
from curve_storage.block.chunkserver.integrity.layered_read import locate, read_view, read_view_into
from curve_storage.block.chunkserver.integrity.repair import Repairer
from curve_storage.block.chunkserver.integrity.verified_read import (
    read,
    read_cached,
    read_into,
)
from curve_storage.block.chunkserver.statistics import IoStatistics
from curve_storage.consensus.api import Buffer
from curve_storage.errors import (
    ChunkNotExist,
    DiskFailed,
    InvalidArgument,
    Unavailable,
)
from curve_storage.wire.messages import (
    MAX_PAYLOAD,
    ChunkMeta,
    Extent,
    MessageType,
    VectorMeta,
    unpack_chunk,
    unpack_vector,
)
from curve_storage.wire.server import Request
from curve_storage.wire.token import VOLUME

MAX_READ_LENGTH: Final = MAX_PAYLOAD[MessageType.CHUNK_READ]
_MAX_OVERTAKEN_ENTRIES: Final = 64
"""With more committed entries waiting to be applied, a read waits for them instead of inspecting each."""


class ReadHandlers:
    """The handlers for single and batched reads."""

    def __init__(self, context: HandlerContext, repairer: Repairer, statistics: IoStatistics) -> None:
        self._context = context
        self._host = context.host
        self._disk = context.disk
        self._repairer = repairer
        self._statistics = statistics

    def check_reader(self, request: Request, meta: ChunkMeta | VectorMeta) -> Copyset:
        """Check a read's token and epoch, and return its copyset. Leadership is left to the caller."""
        if request.identity is not None:
            if meta.sn:
                request.identity.check_snapshot(meta.volume, _view(meta))
            else:
                request.identity.check(VOLUME, meta.volume, write=False)
        copyset = self._context.copyset(meta.group)
        check_epoch(copyset, meta)
        return copyset

    def may_read_now(self, group: int) -> bool:
        """Return whether this replica leads, and has applied everything that a read anywhere can have returned.

        The lease alone is not enough. If the leader's disk is the slowest, its followers apply an entry first, and
        `replica_read_handlers` may already have returned its data.
        """
        return self._host.lease_valid(group) and not self._host.has_unapplied_commits(group)

    def _may_read_extents_now(self, group: int, extents: list[Extent]) -> bool:
        """Return whether the leader has a valid lease, and no unapplied committed entry can change these extents.

        A committed write can wait long for its chunk file to be opened. Reads of other chunks need not wait with it.
        """
        if not self._host.lease_valid(group):
            return False
        if not self._host.has_unapplied_commits(group):
            return True
        # `headers` is None if there are too many entries to inspect.
        headers = self._host.unapplied_commands(group, _MAX_OVERTAKEN_ENTRIES)
        chunks = {chunk for chunk, _seq, _offset, _length in extents}
        return headers is not None and all(writes_only_elsewhere(header, chunks) for header in headers)

    def read(self, request: Request) -> None:
        started = perf_counter()
        meta = unpack_chunk(request.meta)
        check_extent(meta.offset, meta.length, MAX_READ_LENGTH)
        copyset = self.check_reader(request, meta)
        request.reserve_reply(meta.length)
        leased = self._may_read_extents_now(meta.group, [(meta.chunk, 0, meta.offset, meta.length)])
        if leased:
            data = self.read_without_waiting(copyset, meta)
            if data is not None:
                request.reply(b"", data)
                self._statistics.record_read(meta.length, perf_counter() - started, 1)
                return
        else:
            # Refuse another volume's chunk at once if that needs no disk. The slow path checks again in any case.
            self._context.check_chunk(copyset, meta.chunk, meta.volume, wait=False)
            if not copyset.leader:
                raise self._context.not_leader_error(meta.group)
        self._context.spawn(request, self._read_slow_path(request, copyset, meta, started, leased))

    def read_without_waiting(self, copyset: Copyset, meta: ChunkMeta) -> Buffer | None:
        """Read and verify a range of a chunk, or return None if that would wait for the disk or another replica."""
        if not self._context.check_chunk(copyset, meta.chunk, meta.volume, wait=False):
            return None
        if copyset.allocations.unrestored:
            _check_restored(copyset, meta, meta.chunk, meta.offset, meta.length)
        try:
            if has_layers(copyset, meta):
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
            check_epoch(copyset, meta)
        data = await self.read_range(copyset, meta, meta.chunk, meta.offset, meta.length)
        request.reply(b"", data)
        self._statistics.record_read(meta.length, perf_counter() - started, 1)

    async def read_range(
        self, copyset: Copyset, meta: ChunkMeta | VectorMeta, chunk: int, offset: int, length: int
    ) -> Buffer:
        """Read a range of one of the volume's chunks, verifying checksums and repairing bad blocks.

        Raises PermissionDenied for another volume's chunk, and ChunkNotExist if the range has no data, among others.
        """
        volume = meta.volume
        await copyset.open_chunk(chunk)
        self._context.check_chunk(copyset, chunk, volume)
        if copyset.allocations.unrestored:
            _check_restored(copyset, meta, chunk, offset, length)
        data: Buffer
        if has_layers(copyset, meta):
            blocks = mask_of(offset, length)
            data = await read_view(copyset, chunk, volume, _view(meta), blocks, self._repairer, self._host.read_barrier)
        else:
            data = await read(copyset, chunk, offset, length, self._repairer)
        self._context.check_chunk(copyset, chunk, volume)  # Another volume may have created the chunk during the read.
        return data

    # ---- Batches

    def read_vector(self, request: Request) -> None:
        """Serve a batch of reads in one reply. Chunks that were never written read as zeros."""
        started = perf_counter()
        meta, extents = unpack_vector(request.meta)
        total = check_batch(extents)
        copyset = self.check_reader(request, meta)
        leased = self._may_read_extents_now(meta.group, extents)
        if not leased and not copyset.leader:
            raise self._context.not_leader_error(meta.group)
        request.reserve_reply(total)
        target = memoryview(read_buffer(total))
        remaining = self.read_cached_extents(copyset, meta, extents, target, may_read=leased)
        if remaining:
            self._context.spawn(
                request, self._read_remaining(request, copyset, meta, target, remaining, started, len(extents), leased)
            )
            return
        request.reply(b"", target, flush=True)
        self._statistics.record_read(total, perf_counter() - started, len(extents))

    def read_cached_extents(
        self, copyset: Copyset, meta: VectorMeta, extents: list[Extent], target: memoryview, *, may_read: bool = True
    ) -> list[tuple[Extent, int]]:
        """Read the extents that need no waiting into `target`, and return the others with their positions in it.

        Without `may_read`, the chunks are only checked.
        """
        remaining: list[tuple[Extent, int]] = []
        start = 0
        for extent in extents:
            chunk, _, offset, length = extent
            is_ready = self._context.check_chunk(copyset, chunk, meta.volume, wait=False) and may_read
            if not (is_ready and self._read_into(copyset, meta, chunk, offset, target[start : start + length])):
                remaining.append((extent, start))
            start += length
        return remaining

    def _read_into(self, copyset: Copyset, meta: VectorMeta, chunk: int, offset: int, target: memoryview) -> bool:
        if copyset.allocations.unrestored:
            _check_restored(copyset, meta, chunk, offset, len(target))
        try:
            if has_layers(copyset, meta):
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
        """Read the extents that had to wait into `target`, then reply."""
        if not leased:
            await self._host.read_barrier(meta.group)
            check_epoch(copyset, meta)
        await self.read_remaining_extents(copyset, meta, target, remaining)
        # Under load, the replies of this iteration of the event loop share one system call.
        request.reply(b"", target, flush=len(self._context.tasks) == 1)
        self._statistics.record_read(len(target), perf_counter() - started, count)

    async def read_remaining_extents(
        self, copyset: Copyset, meta: VectorMeta, target: memoryview, remaining: list[tuple[Extent, int]]
    ) -> None:
        """Concurrently read the extents that need the disk or another replica into their positions in `target`."""

        async def fill(extent: Extent, start: int) -> None:
            chunk, _, offset, length = extent
            try:
                target[start : start + length] = await self.read_range(copyset, meta, chunk, offset, length)
            except ChunkNotExist:
                target[start : start + length] = bytes(length)

        await gather_all([fill(*each) for each in remaining])


def check_batch(extents: list[Extent]) -> int:
    """Validate the ranges of a batch of reads, and return their total length."""
    total = 0
    for _, _, offset, length in extents:
        check_extent(offset, length, MAX_READ_LENGTH)
        total += length
    if total > MAX_READ_LENGTH:
        raise InvalidArgument(
            f"the batch reads {total} bytes, but at most {MAX_READ_LENGTH} are allowed", todo="Split the request"
        )
    return total


def _view(meta: ChunkMeta | VectorMeta) -> int:
    """Return the snapshot that a read asks for, or PRESENT. A read sends the snapshot's number plus 1 as `sn`."""
    return meta.sn - 1 if meta.sn else PRESENT


def _check_restored(copyset: Copyset, meta: ChunkMeta | VectorMeta, chunk: int, offset: int, length: int) -> None:
    """Raise NotRestored if a read needs blocks that are still only in a backup, even those of a clone's source."""
    blocks = mask_of(offset, length)
    places = (
        locate(copyset, chunk, meta.volume, _view(meta), blocks) if has_layers(copyset, meta) else [(chunk, blocks)]
    )
    for file, mask in places:
        copyset.allocations.check_restored(file, mask)


def _read_view_cached(copyset: Copyset, meta: ChunkMeta) -> Buffer | None:
    """Do what `read_cached` does for a snapshot, or for a volume that has layers."""
    if not locate(copyset, meta.chunk, meta.volume, _view(meta), mask_of(meta.offset, meta.length)):
        raise ChunkNotExist("the range has no data", where=f"chunk {meta.chunk}")
    target = memoryview(read_buffer(meta.length))
    return target if read_view_into(copyset, meta.chunk, meta.volume, _view(meta), meta.offset, target) else None


def check_epoch(copyset: Copyset, meta: ChunkMeta | VectorMeta) -> None:
    """Raise Fenced if a newer attachment has the volume, or Unavailable if that cannot be told after a rescue."""
    volume = meta.volume
    # A snapshot never changes, so a new attachment of its volume does not fence its readers. A follower that confirms
    # its state with the leader names no volume.
    if meta.epoch >= copyset.writers.read_epoch(volume) or meta.sn or not volume:
        return
    if meta.epoch < copyset.writers.epoch(volume):
        raise fenced_error(volume, copyset.writers.epoch(volume))
    # Fenced would be final, but the volume may be a new one whose allocation this replica has yet to apply.
    raise Unavailable(
        "cannot read the volume: this replica has been rescued, and does not know it yet",
        where=f"volume {volume}",
        todo="Retry the read",
    )
