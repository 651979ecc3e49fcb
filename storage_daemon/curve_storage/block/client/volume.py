"""Read, write and discard byte ranges of an open block volume.

A mutation is durable on a majority of replicas when it completes. Requests are split at chunk boundaries and into parts
of at most 1 MiB for writes and 4 MiB for reads. A write that covers only part of a 4 KiB block reads, modifies and
rewrites that block under a `RangeLock`. The blocks of an encrypted volume are encrypted just before they are sent, and
decrypted on arrival.

Overlapping writes that are in flight together may be applied in either order. A read that is concurrent with a write
returns either the old or the new contents of each block, never a mixture.

There are two ways to do I/O. The coroutines `read`, `write` and `discard` accept any range. `start_read` and
`start_write` are a faster path for small, aligned requests, which `submit` sends in batches. Both find the chunk and
its copyset (`group`) in the `SegmentMap`, which is filled from the MDS. The first write to a segment allocates it. An
unallocated segment and a chunk that was never written read as zeros.

The *session* is this client's record at the MDS. It identifies the writer by an *epoch*, which rises when the volume is
attached elsewhere, and a *generation*, which rises each time that it is opened for writing within an epoch.

Whole-block writes and discards take the range lock in shared mode. They do not wait for each other, but never run
between the read and the write of a partial block, which would undo them. Reads take no lock.

`NearestReads` may serve a read from a nearby replica instead of the leader. Every mutation therefore *touches* its
range there before it completes, so that no later read of it comes from a replica that has not applied it.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final, NamedTuple

from curve_storage.aio.tasks import gather_all
from curve_storage.block.client.batching import MAX_BATCHED_LENGTH, BatchedRequest, BatchingDataPath, CompletionCallback
from curve_storage.block.client.nearest_reads import NearestReads
from curve_storage.block.client.range_lock import RangeLock
from curve_storage.block.client.segment_lookup import SegmentLookup
from curve_storage.block.client.segment_map import SegmentMap
from curve_storage.block.client.session import VolumeSession, open_with_retries
from curve_storage.block.client.split import MAX_REQUEST, split_range, zeros
from curve_storage.block.client.throttle import VolumeThrottle
from curve_storage.client.cluster import Cluster
from curve_storage.client.copyset_client import Buffer
from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.errors import (
    ChunkNotExist,
    CurveError,
    Fenced,
    InUse,
    OutOfRange,
    PermissionDenied,
)
from curve_storage.proto import mds_pb2
from curve_storage.telemetry import logs
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, SEGMENT_SIZE
from curve_storage.wire.connection import SHARED_POOL
from curve_storage.wire.messages import MAX_PAYLOAD, ChunkMeta, MessageType
from curve_storage.wire.tickets import Ticket

MAX_CONCURRENT_DISCARDS: Final = 16
"""How many chunks are discarded concurrently."""
CLOSE_GRACE: Final = 10.0
"""Seconds for which `close` waits for requests in flight."""

_MAX_READ: Final = MAX_PAYLOAD[MessageType.CHUNK_READ]
_BLOCK_MASK: Final = BLOCK_SIZE - 1
"""`n & _BLOCK_MASK` is the position of byte `n` in its block, and `n & ~_BLOCK_MASK` is the start of that block."""
_CHUNK_MASK: Final = CHUNK_SIZE - 1
_SEGMENT_MASK: Final = SEGMENT_SIZE - 1
_CHUNK_SHIFT: Final = CHUNK_SIZE.bit_length() - 1
_SEGMENT_SHIFT: Final = SEGMENT_SIZE.bit_length() - 1

_log: Final = logs.get("client")


class _LeaderRange(NamedTuple):
    """A range of one chunk, with the address of its copyset's leader."""

    address: str
    group: int
    chunk: int
    offset: int
    length: int


class BlockVolume:
    """An open block volume. Create one with `BlockVolume.open`.

    I/O methods raise Fenced after another writer has taken over, OutOfRange beyond the end of the volume,
    PermissionDenied for mutations of a read-only volume, and DeadlineExceeded if a timeout was set and has expired.

    Attributes:
        size: The size in bytes.
        fenced: Whether another writer has taken over. This is permanent.
        throttled_seconds: The total time that requests were delayed by the volume's throttle.
    """

    def __init__(self, cluster: Cluster, session: VolumeSession, stall: StallMonitor, *, timeout: float | None) -> None:
        """Wrap a session that is already open. Callers should use `open` instead."""
        self._clock = cluster.clock
        self._session = session
        self._stall = stall
        self._cipher = session.cipher
        self._data = BatchingDataPath(cluster, session, stall, timeout=timeout)
        self._reads = NearestReads(cluster, session, self._data)
        # Only the writer allocates segments, so it can cache the fact that one is unallocated. A reader asks again.
        self._segments = SegmentMap(cluster.clock, exclusive=not session.read_only)
        self._range_lock = RangeLock()
        self._throttle = VolumeThrottle()
        self._fence_callbacks: list[Callable[[], None]] = []
        self._closed = False
        self.throttled_seconds = 0.0
        self.read_only = session.read_only
        self.size = 0
        self.fenced = False
        session.on_volume = self._on_volume_update
        session.on_lost = self._on_session_lost
        session.count_mutations = self._data.count_mutations
        self._calls = self._data.calls
        self._lookup = SegmentLookup(cluster, session, self._segments, self._calls, stall)
        self._lookup.on_loaded = self._reads.touch_segment
        self._data.on_fenced = self._on_fenced
        self._on_volume_update(session.volume)

    @classmethod
    async def open(
        cls,
        cluster: Cluster,
        *,
        path: str = "",
        volume_id: int = 0,
        epoch: int = 0,
        read_only: bool = False,
        timeout: float | None = None,
        shared_node: str = "",
    ) -> BlockVolume:
        """Open a volume by path or by ID.

        Args:
            epoch: The epoch that AttachVolume returned, or 0 for the current one. An outdated epoch raises Fenced.
            timeout: Seconds for which each operation is retried. None retries forever, as an attached volume should.
            shared_node: This node's name, if the volume is attached to several nodes (see `SharedVolume`).
        """
        session = VolumeSession(
            cluster.mds,
            path=path,
            volume_id=volume_id,
            epoch=epoch,
            read_only=read_only,
            host=cluster.host,
            shared_node=shared_node,
        )
        stall = StallMonitor(cluster.clock, path or f"volume {volume_id}")
        await open_with_retries(session, timeout, cluster.clock, stall)
        volume = cls(cluster, session, stall, timeout=timeout)
        session.start_renewal()
        volume._calls.start()
        return volume

    @property
    def volume_id(self) -> int:
        return self._session.volume_id

    @property
    def epoch(self) -> int:
        return self._session.epoch

    @property
    def generation(self) -> int:
        return self._session.generation

    @property
    def path(self) -> str:
        return self._session.volume.path

    @property
    def labels(self) -> dict[str, str]:
        return dict(self._session.volume.labels)

    @property
    def properties(self) -> dict[str, str]:
        """The volume's properties, as the MDS reports them. See `model.volume_properties`."""
        return dict(self._session.volume.properties)

    @property
    def data_key(self) -> bytes:
        """The secret key of the volume's data, or nothing if it is not encrypted."""
        return b"" if self._cipher is None else self._cipher.key

    def stall_reason(self) -> str | None:
        """Return what I/O has been waiting for, or None if no request has waited for more than a second."""
        return self._stall.reason()

    def on_fenced(self, callback: Callable[[], None]) -> None:
        """Call `callback` once when the volume is fenced, or immediately if it already is."""
        if self.fenced:
            callback()
        else:
            self._fence_callbacks.append(callback)

    def abandon(self) -> None:
        """Fail all requests with Fenced, because the caller has learned that this session's epoch has ended."""
        self._calls.fail_all(Fenced(f"epoch {self.epoch} of the volume has ended", where=self.path))

    # ---- I/O operations

    async def read(self, offset: int, length: int) -> Buffer:
        """Return `length` bytes at `offset`. The result may be a read-only view."""
        self._check(offset, length)
        if length == 0:
            return b""
        if self._throttle.active:
            await self._apply_throttle(length)
        if (offset | length) & _BLOCK_MASK:
            start, end = offset & ~_BLOCK_MASK, (offset + length + _BLOCK_MASK) & ~_BLOCK_MASK
            data: Buffer = memoryview(await self._read_aligned(start, end - start))
            data = data[offset - start : offset - start + length]
        else:
            data = await self._read_aligned(offset, length)
        return data

    def issue_tickets(self, offset: int, length: int, expires: float) -> list[tuple[str, Ticket]]:
        """Return permits (tickets) that let another client read a range directly, each with its leader's address.

        There is one for each chunk of the range; see `wire.tickets`. `offset` must be a multiple of 4 KiB. The result
        is empty if the volume has I/O limits or encryption, which tickets would bypass, or if a leader is not known. An
        ordinary read of the range discovers the leader.
        """
        self._check(offset, length)
        issued: list[tuple[str, Ticket]] = []
        for address, group, chunk, start, size in self._find_leaders(offset, length):
            # A discard of the chunk with this or a later sequence number revokes the ticket.
            seq = self._data.sequence(group).next
            ticket = Ticket(group, chunk, self.volume_id, self.epoch, self.generation, seq, start, size, expires)
            issued.append((address, ticket))
        return issued

    def delegate_writes(self, ranges: list[tuple[int, int]]) -> list[tuple[str, ChunkMeta]]:
        """Return the writes with which another client can fill these ranges, each with its leader's address.

        A range is an offset and a length in whole blocks, and needs one write for each chunk; see `wire.write_tickets`.
        The result is empty in the same cases as that of `issue_tickets`. The caller must pass each write to
        `confirm_delegated` or `revoke_delegated` soon, and must not use its range until then.
        """
        parts: list[_LeaderRange] = []
        for offset, length in ranges:
            self._check_mutation(offset, length)
            found = self._find_leaders(offset, length)
            if not found:
                return []
            parts += found
        return [(part.address, self._data.delegate(part.group, part.chunk, part.offset, part.length)) for part in parts]

    def confirm_delegated(self, write: ChunkMeta) -> None:
        """Record that a delegated write has been applied, as its receipt proves."""
        self._reads.touch(write.group, write.chunk, write.offset, write.length)
        self._data.sequence(write.group).end(write.seq)

    async def revoke_delegated(self, write: ChunkMeta) -> None:
        """Cancel a write that another client was allowed to send. Its range then has undefined contents."""
        await self._data.revoke(write)
        self._reads.touch(write.group, write.chunk, write.offset, write.length)

    def _find_leaders(self, offset: int, length: int) -> list[_LeaderRange]:
        """Split a range into chunks for another client. Return an empty list if no client may access it directly."""
        if self._throttle.active or self._cipher is not None:
            return []
        found: list[_LeaderRange] = []
        for start, size in split_range(offset, length, CHUNK_SIZE):
            chunks = self._segments.get(start >> _SEGMENT_SHIFT)
            if chunks is None:
                return []
            group, chunk = chunks[(start & _SEGMENT_MASK) >> _CHUNK_SHIFT]
            route = self._calls.route(group)
            if route.leader not in route.members:
                return []
            found.append(_LeaderRange(route.members[route.leader], group, chunk, start & _CHUNK_MASK, size))
        return found

    async def write(self, offset: int, data: Buffer) -> None:
        """Write `data` durably to a majority of replicas. The buffer must not change until this returns."""
        length = len(data)
        self._check_mutation(offset, length)
        if length == 0:
            return
        if self._throttle.active:
            await self._apply_throttle(length)
        if (offset | length) & _BLOCK_MASK:
            await self._write_unaligned(offset, memoryview(data))
        else:
            key, waits = self._range_lock.acquire_shared(offset, offset + length)
            try:
                if waits:
                    await asyncio.wait(waits)
                await self._write_aligned(offset, data)
            finally:
                self._range_lock.release(key)

    def start_read(self, offset: int, length: int, done: CompletionCallback) -> bool:
        """Queue a small, block-aligned read for the next `submit`. Return False if the caller must use `read`."""
        location = self._fast_path_target(offset, length)
        if location is None:
            return False
        if self._cipher is not None:
            done = self._cipher.decrypting(offset, done)
        group, chunk = location
        return self._reads.start_read(group, BatchedRequest(chunk, offset & _CHUNK_MASK, length, b"", done))

    def start_write(self, offset: int, data: Buffer, done: CompletionCallback) -> bool:
        """Queue a small, block-aligned write for the next `submit`. Return False if the caller must use `write`.

        `data` must not change until `done` is called.
        """
        # This path cannot wait for a range that is locked exclusively, as it is during a write to a part of a block.
        if self.read_only or self._range_lock.exclusive_count:
            return False
        length = len(data)
        location = self._fast_path_target(offset, length)
        if location is None:
            return False
        if self._cipher is not None:
            data = self._cipher.encrypt(offset, data)
        # No exclusive lock exists, so there is nothing to wait for.
        key, _ = self._range_lock.acquire_shared(offset, offset + length)
        group, chunk = location
        mutation = self._reads.begin_mutation(group, chunk, offset & _CHUNK_MASK, length)

        def ended(result: Buffer, error: BaseException | None) -> None:
            self._reads.end_mutation(mutation)
            self._range_lock.release(key)
            done(result, error)

        self._data.start_write(group, BatchedRequest(chunk, offset & _CHUNK_MASK, length, data, ended))
        return True

    def submit(self) -> None:
        """Send the requests that were queued since the last call, in batches."""
        self._reads.submit()
        self._data.submit()

    def _fast_path_target(self, offset: int, length: int) -> tuple[int, int] | None:
        """Return the (Raft group ID, chunk ID) of a request that is small enough to be batched, or else None."""
        if (
            not 0 < length <= MAX_BATCHED_LENGTH
            or (offset | length) & _BLOCK_MASK
            or not 0 <= offset <= self.size - length
            or (offset & _CHUNK_MASK) + length > CHUNK_SIZE
            or self._calls.fatal_error is not None
            or self._throttle.active
        ):
            return None
        chunks = self._segments.get(offset >> _SEGMENT_SHIFT)
        return None if chunks is None else chunks[(offset & _SEGMENT_MASK) >> _CHUNK_SHIFT]

    async def discard(self, offset: int, length: int) -> None:
        """Make the range read as zeros, and free the whole blocks and chunks in it."""
        self._check_mutation(offset, length)
        if length == 0:
            return
        end = offset + length
        # [first, last) are the whole blocks in the range. The partial blocks at its edges are overwritten with zeros.
        first, last = (offset + _BLOCK_MASK) & ~_BLOCK_MASK, end & ~_BLOCK_MASK
        if first >= last:
            await self._zero_edge(offset, end)
        else:
            if offset < first:
                await self._zero_edge(offset, first)
            if last < end:
                await self._zero_edge(last, end)
            key, waits = self._range_lock.acquire_shared(first, last)
            try:
                if waits:
                    await asyncio.wait(waits)
                await self._discard_aligned(first, last)
            finally:
                self._range_lock.release(key)

    @property
    def flushed(self) -> bool:
        """Whether `flush` can be skipped.

        Completed writes are always durable, so `flush` only has to report that the volume is fenced or closed.
        """
        return self._calls.fatal_error is None

    async def flush(self) -> None:
        """Raise an error if the volume is fenced or closed. Completed writes are already durable."""
        if self._calls.fatal_error is not None:
            raise self._calls.fatal_error

    async def refresh(self) -> int:
        """Fetch the current size and throttle limits from the MDS, and return the size in bytes."""
        await self._session.refresh()
        return self.size

    async def close(self, grace: float = CLOSE_GRACE) -> None:
        """Wait up to `grace` seconds for requests in flight, then release the session. Repeated calls do nothing."""
        if self._closed:
            return
        self._closed = True
        deadline = self._clock.monotonic() + grace
        while self._calls.fatal_error is None and self._clock.monotonic() < deadline:
            if not (self._data.inflight or self._reads.inflight or len(self._range_lock) or self._segments.loading):
                break
            await asyncio.sleep(0.01)
        await self._data.close()
        await self._reads.close()
        for task in list(self._segments.loading.values()):
            task.cancel()
        await self._session.close()

    # ---- Validation and throttling

    def _check(self, offset: int, length: int) -> None:
        if self._calls.fatal_error is not None:
            raise self._calls.fatal_error
        if offset < 0 or length < 0 or offset + length > self.size:
            raise OutOfRange(
                f"bytes {offset} to {offset + length} are outside the volume of {self.size} bytes",
                where=self.path,
                todo="Extend the volume, or refresh its size",
            )

    def _check_mutation(self, offset: int, length: int) -> None:
        self._check(offset, length)
        if self.read_only:
            raise PermissionDenied("the volume is open for reading only", where=self.path, todo="Open it for writing")

    async def _apply_throttle(self, length: int) -> None:
        delay = self._throttle.take(length, self._clock.monotonic())
        if delay > 0:
            self.throttled_seconds += delay
            await asyncio.sleep(delay)

    # ---- Block-aligned I/O

    async def _read_aligned(self, offset: int, length: int) -> Buffer:
        if length <= _MAX_READ and (offset & _CHUNK_MASK) + length <= CHUNK_SIZE:
            return await self._read_piece(offset, length)
        target = SHARED_POOL.take(length)

        async def part(start: int, size: int) -> None:
            target[start - offset : start - offset + size] = await self._read_piece(start, size)

        await gather_all([part(start, size) for start, size in split_range(offset, length, _MAX_READ)])
        return target

    async def _read_piece(self, offset: int, length: int) -> memoryview:
        chunks = self._segments.get(offset >> _SEGMENT_SHIFT)
        if chunks is None:
            chunks = await self._lookup.for_read(offset >> _SEGMENT_SHIFT)
            if chunks is None:
                return zeros(length)
        group, chunk = chunks[(offset & _SEGMENT_MASK) >> _CHUNK_SHIFT]
        try:
            data = await self._reads.read(group, chunk, offset & _CHUNK_MASK, length)
        except ChunkNotExist:
            return zeros(length)
        return data if self._cipher is None else self._cipher.decrypt(offset, data)

    async def _write_aligned(self, offset: int, data: Buffer) -> None:
        length = len(data)
        if length <= MAX_REQUEST and (offset & _CHUNK_MASK) + length <= CHUNK_SIZE:
            await self._write_piece(offset, data)
            return
        view = memoryview(data)
        await gather_all(
            [
                self._write_piece(start, view[start - offset : start - offset + n])
                for start, n in split_range(offset, length)
            ]
        )

    async def _write_piece(self, offset: int, data: Buffer) -> None:
        chunks = self._segments.get(offset >> _SEGMENT_SHIFT)
        if chunks is None:
            chunks = await self._lookup.get(offset >> _SEGMENT_SHIFT, allocate=True)
            assert chunks is not None
        group, chunk = chunks[(offset & _SEGMENT_MASK) >> _CHUNK_SHIFT]
        if self._cipher is not None:
            data = self._cipher.encrypt(offset, data)
        await self._mutate(MessageType.CHUNK_WRITE, group, chunk, offset & _CHUNK_MASK, len(data), data)

    async def _discard_aligned(self, first: int, last: int) -> None:
        # Limit the concurrency, because a large range spans thousands of chunks.
        window: list[Coroutine[Any, Any, None]] = []
        for start, size in split_range(first, last - first, CHUNK_SIZE):
            chunks = self._segments.get(start >> _SEGMENT_SHIFT)
            if chunks is None:
                chunks = await self._lookup.get(start >> _SEGMENT_SHIFT, allocate=False)
            if chunks is None:
                continue
            group, chunk = chunks[(start & _SEGMENT_MASK) >> _CHUNK_SHIFT]
            window.append(self._discard_piece(group, chunk, start & _CHUNK_MASK, size))
            if len(window) == MAX_CONCURRENT_DISCARDS:
                await gather_all(window)
                window = []
        await gather_all(window)

    async def _discard_piece(self, group: int, chunk: int, offset: int, length: int) -> None:
        try:
            await self._mutate(MessageType.CHUNK_DISCARD, group, chunk, offset, length, b"")
        except ChunkNotExist:
            return

    async def _mutate(
        self, kind: MessageType, group: int, chunk: int, offset: int, length: int, payload: Buffer
    ) -> None:
        mutation = self._reads.begin_mutation(group, chunk, offset, length)
        try:
            await self._data.mutate(kind, group, chunk, offset, length, payload)
        finally:
            self._reads.end_mutation(mutation)

    # ---- Partial blocks

    async def _write_unaligned(self, offset: int, data: memoryview) -> None:
        """Write a range that starts or ends within a block, by reading and rewriting those blocks.

        All affected blocks are locked exclusively, because a concurrent write to them would be undone.
        """
        end = offset + len(data)
        # [start, stop) are all blocks that the range touches, and [first, last) below those that it covers completely.
        start, stop = offset & ~_BLOCK_MASK, (end + _BLOCK_MASK) & ~_BLOCK_MASK
        key, waits = self._range_lock.acquire_exclusive(start, stop)
        try:
            if waits:
                await asyncio.wait(waits)
            if stop - start == BLOCK_SIZE:
                await self._read_modify_write(start, offset, data)
                return
            first, last = (offset + _BLOCK_MASK) & ~_BLOCK_MASK, end & ~_BLOCK_MASK
            parts: list[Coroutine[Any, Any, None]] = []
            if offset < first:
                parts.append(self._read_modify_write(start, offset, data[: first - offset]))
            if first < last:
                parts.append(self._write_aligned(first, data[first - offset : last - offset]))
            if last < end:
                parts.append(self._read_modify_write(last, last, data[last - offset :]))
            await gather_all(parts)
        finally:
            self._range_lock.release(key)

    async def _read_modify_write(self, block: int, offset: int, data: memoryview) -> None:
        """Read, modify and rewrite the block at offset `block`. The caller must hold an exclusive lock on it."""
        merged = bytearray(await self._read_piece(block, BLOCK_SIZE))
        merged[offset - block : offset - block + len(data)] = data
        await self._write_piece(block, merged)

    async def _zero_edge(self, offset: int, end: int) -> None:
        """Write zeros to the unaligned edge of a discarded range, without allocating a segment for it."""
        for start, size in split_range(offset, end - offset):
            if await self._lookup.get(start >> _SEGMENT_SHIFT, allocate=False) is not None:
                await self._write_unaligned(start, zeros(size))

    # ---- Session callbacks

    def _on_volume_update(self, volume: mds_pb2.Volume) -> None:
        # Volumes only grow, and replies may arrive out of order.
        self.size = max(self.size, volume.size)
        limits = volume.throttle
        self._throttle.configure(limits.iops, limits.bytes_per_second, self._clock.monotonic())

    def _on_session_lost(self, error: CurveError) -> None:
        if isinstance(error, InUse):
            # The session could not be reopened, because another client holds the volume for now. That is retried later.
            return
        # Any other error is final, and is reported as Fenced, so that callers need to handle only that.
        self._calls.fail_all(
            error
            if isinstance(error, Fenced)
            else Fenced(f"the volume cannot be opened again: {error.what}", where=self.path, todo="Detach the volume")
        )

    def _on_fenced(self, error: Fenced) -> None:
        self.fenced = True
        callbacks = self._fence_callbacks
        self._fence_callbacks = []
        for callback in callbacks:
            try:
                callback()
            except Exception:
                _log.exception("a callback failed after another node took over the volume", volume=self.path)
