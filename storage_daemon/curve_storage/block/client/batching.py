"""Batch small reads and writes, so that a batch needs only one frame, one Raft entry and one reply.

Requests that are queued between two calls to `submit` are sent together. The cost of a batch hardly depends on its
size, and each write batch is logged by three replicas. Writes therefore wait while another write batch to the same
copyset is in flight, unless enough have accumulated. A write to an idle copyset is never delayed.

A batch holds requests of one kind for one copyset, and succeeds or fails as a whole. If it fails, its requests are
retried individually through `DataPath`. Writes keep their sequence numbers, so each is still applied only once. A
request that succeeds at the first attempt needs neither a task nor a future.

The caller queues requests with `start_read` and `start_write`, and then calls `submit`. A write batch that `submit`
holds back is sent when its copyset has no more writes in flight, or at the next pass of the request watchdog, which
checks the requests in flight four times a second. A `group` is the ID of a copyset's Raft group.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from curve_storage.aio.tasks import TaskSet
from curve_storage.block.client.data_path import DataPath
from curve_storage.block.client.session import VolumeSession
from curve_storage.client.cluster import Cluster
from curve_storage.client.copyset_client import Buffer, FailedAttempt, PendingRequest
from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.errors import ChunkNotExist, Corruption, CurveError, NotRestored
from curve_storage.units import KiB, MiB
from curve_storage.wire.channel import Reply
from curve_storage.wire.messages import EXTENT, VECTOR, MessageType

MAX_BATCHED_LENGTH: Final = 64 * KiB
"""The length in bytes of the largest request that is batched."""
MAX_BATCH_REQUESTS: Final = 128
MAX_BATCH_BYTES: Final = MiB
SEND_THRESHOLD_BYTES: Final = 128 * KiB
"""A write batch of this many bytes is sent even while another one to the same copyset is in flight."""

_READ: Final = int(MessageType.CHUNK_READ)
_WRITE: Final = int(MessageType.CHUNK_WRITE)
_READV: Final = int(MessageType.CHUNK_READV)
_WRITEV: Final = int(MessageType.CHUNK_WRITEV)
_pack_vector: Final = VECTOR.pack
_pack_extent: Final = EXTENT.pack

CompletionCallback = Callable[[Buffer, BaseException | None], None]
"""The completion callback of a batched request. It is called once, in a later iteration of the event loop.

Its arguments are the data that was read (empty for a write) and the error, which is None on success.
"""


class BatchedRequest:
    """A read or write of whole blocks within one chunk. For a read, `payload` is empty and `seq` is 0."""

    __slots__ = ("chunk", "done", "length", "offset", "payload", "seq")

    def __init__(self, chunk: int, offset: int, length: int, payload: Buffer, done: CompletionCallback) -> None:
        self.chunk = chunk
        self.offset = offset
        self.length = length
        self.payload = payload
        self.done = done
        self.seq = 0


class Batch:
    """Requests for one copyset that are sent in one frame. `kind` is CHUNK_READ or CHUNK_WRITE."""

    __slots__ = ("generation", "group", "kind", "requests", "size")

    def __init__(self, kind: int, group: int) -> None:
        self.kind = kind
        self.group = group
        self.requests: list[BatchedRequest] = []
        self.size = 0
        self.generation = 0


class BatchingDataPath(DataPath):
    """Sends a volume's chunk requests like `DataPath`, and adds a fast path that batches small reads and writes."""

    def __init__(self, cluster: Cluster, session: VolumeSession, stall: StallMonitor, *, timeout: float | None) -> None:
        super().__init__(cluster, session, stall, timeout=timeout)
        self._loop = asyncio.get_running_loop()
        # The batches that have not been sent yet, by (kind, Raft group).
        self._queued: dict[tuple[int, int], Batch] = {}
        self._send_scheduled = False
        self._expect_more_writes = False
        self._individual_tasks = TaskSet()
        # The number of write batches in flight for each Raft group.
        self._writes_in_flight: dict[int, int] = {}
        self.calls.on_watchdog = self._send_waiting

    @property
    def inflight(self) -> int:
        return self.calls.inflight + len(self._individual_tasks) + len(self._queued)

    def start_read(self, group: int, request: BatchedRequest) -> None:
        """Queue a read for the next batch."""
        self._add(_READ, group, request)

    def start_write(self, group: int, request: BatchedRequest) -> None:
        """Queue a write, which is applied exactly once. Its payload must not change until its callback runs."""
        request.seq = self.sequence(group).begin()
        self._add(_WRITE, group, request)

    def _add(self, kind: int, group: int, request: BatchedRequest) -> None:
        key = (kind, group)
        batch = self._queued.get(key)
        if batch is None:
            batch = self._queued[key] = Batch(kind, group)
        elif len(batch.requests) >= MAX_BATCH_REQUESTS or batch.size + request.length > MAX_BATCH_BYTES:
            self._send(batch, flush=True)
            batch = self._queued[key] = Batch(kind, group)
        batch.requests.append(request)
        batch.size += request.length

    def submit(self) -> None:
        """Send the queued batches, except for small write batches whose copyset has writes in flight.

        If the last batch held several writes, more are likely to follow, so sending is deferred by one iteration of the
        event loop.
        """
        if self._queued and not self._send_scheduled:
            if self._expect_more_writes:
                self._send_scheduled = True
                self._loop.call_soon(self._send_all)
            else:
                self._send_all()

    def _send_all(self) -> None:
        self._send_scheduled = False
        batches = self._queued
        self._queued = {}
        due: list[Batch] = []
        for key, batch in batches.items():
            if batch.kind == _WRITE and batch.size < SEND_THRESHOLD_BYTES and self._writes_in_flight.get(batch.group):
                self._queued[key] = batch
            else:
                due.append(batch)
        self._send_together(due)

    def _send_waiting(self) -> None:
        """Send all queued batches now, so that they do not wait behind a slow batch whose leader may have changed."""
        batches = self._queued
        self._queued = {}
        self._send_together(list(batches.values()))

    def _send_together(self, batches: list[Batch]) -> None:
        """Send batches with one system call for each chunkserver. On a large volume, each has its own copyset."""
        if len(batches) == 1:
            self._send(batches[0], flush=True)
        elif batches:
            for batch in batches:
                self._send(batch, flush=False)
            self.calls.flush()

    def _send(self, batch: Batch, *, flush: bool) -> None:
        group = batch.group
        writes = batch.kind == _WRITE
        session = self._session
        calls = self.calls
        pending = PendingRequest(batch.kind, calls.route(group), None)
        if calls.fatal_error is not None or not calls.choose_target(pending):
            # The volume is fenced or closed, or the copyset's members are not known yet. `DataPath` handles both.
            self._retry_individually(batch, None)
            return
        # Only writes need these two numbers. `low` is the lowest sequence number of an unfinished write, below which
        # the copyset may forget which writes it has applied. `sn` tells it which snapshots precede the writes.
        low = self.sequence(group).low if writes else 0
        # The epoch and the generation identify this writer, so that a chunkserver can reject one that has been fenced.
        batch.generation = session.generation
        parts = [
            _pack_vector(group, session.volume_id, session.epoch, batch.generation, session.sn if writes else 0, low)
        ]
        payload: list[Buffer] = []
        for request in batch.requests:
            parts.append(_pack_extent(request.chunk, request.seq, request.offset, request.length))
            if writes:
                payload.append(request.payload)
        if writes:
            self._writes_in_flight[group] = self._writes_in_flight.get(group, 0) + 1
        calls.send_once(
            pending, _WRITEV if writes else _READV, b"".join(parts), payload,
            lambda reply, error: self._on_reply(batch, pending, reply, error), flush=flush,
        )  # fmt: skip

    def _on_reply(
        self, batch: Batch, pending: PendingRequest, reply: Reply | None, error: BaseException | None
    ) -> None:
        """Complete the requests of a batch, or retry them one by one if the batch has failed."""
        self._expect_more_writes = len(batch.requests) > 1 and batch.kind == _WRITE
        if batch.kind == _WRITE:
            self._writes_in_flight[batch.group] -= 1
            # Writes that have waited for this batch can go now.
            if not self._send_scheduled and (_WRITE, batch.group) in self._queued:
                self._send_scheduled = True
                self._loop.call_soon(self._send_all)
        if reply is not None:
            data = reply.payload
            if batch.kind == _WRITE:
                self._complete_writes(batch)
                return
            if len(data) == batch.size:
                self._complete_reads(batch, data)
                return
            error = self.calls.length_mismatch_error(batch.group, batch.size, len(data))
        # A channel reports only CurveErrors.
        assert isinstance(error, CurveError)
        self._retry_individually(batch, FailedAttempt(pending, batch.generation, error))

    def _complete_writes(self, batch: Batch) -> None:
        sequence = self.sequence(batch.group)
        for request in batch.requests:
            sequence.end(request.seq)
        for request in batch.requests:
            request.done(b"", None)

    def _complete_reads(self, batch: Batch, data: memoryview) -> None:
        start = 0
        for request in batch.requests:
            end = start + request.length
            request.done(data[start:end], None)
            start = end

    def _retry_individually(self, batch: Batch, failure: FailedAttempt | None) -> None:
        for request in batch.requests:
            self._individual_tasks.spawn(self._run_individually(batch, request, failure))

    async def _run_individually(self, batch: Batch, request: BatchedRequest, failure: FailedAttempt | None) -> None:
        """Run one request of a failed or unsent batch on its own, with retries, and call its callback.

        The batch's `failure` counts as this request's first attempt, so it is handled like an error of its own: it is
        retried or raised, depending on its kind. A batch of reads does not fail because one chunk was never written,
        since the chunkserver returns zeros for that.
        """
        group = batch.group
        writes = batch.kind == _WRITE
        sequence = self.sequence(group) if writes else None
        data: Buffer = b""
        problem: BaseException | None = None
        try:
            chunk = request.chunk
            offset = request.offset
            length = request.length
            if writes:
                await self.request(
                    _WRITE, group, chunk, offset, length, request.payload, sequence, request.seq, failure
                )
            else:
                # The blocks that are corrupt or still in a backup may be those of another read in the batch. Drop such
                # an error, so that it affects this read only if that fails by itself.
                is_own = failure is None or not isinstance(failure.error, (Corruption, NotRestored))
                data = await self.read(group, chunk, offset, length, failure if is_own else None)
        except ChunkNotExist as error:
            if writes:
                problem = error
            else:
                # A chunk that was never written reads as zeros.
                data = bytes(request.length)
        except BaseException as error:
            problem = error
        if sequence is not None:
            sequence.end(request.seq)
        request.done(data, problem)
