"""Batch small reads and writes, so that a batch needs only one frame, one Raft entry and one reply.

Requests that are queued between two calls to `submit` are sent together. The cost of a batch hardly depends on its
size, and each write batch is logged by three replicas. Writes therefore wait while another write batch to the same
copyset is in flight, unless enough have accumulated. A write to an idle copyset is never delayed.

A batch holds requests of one kind for one copyset, and succeeds or fails as a whole. If it fails, its requests are
retried individually through `DataPath`. Writes keep their sequence numbers, so each is still applied only once. A
request that succeeds at the first attempt needs neither a task nor a future.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from curve_storage.aio.tasks import TaskSet
from curve_storage.block.client.data_path import DataPath
from curve_storage.block.client.session import Session
from curve_storage.client.cluster import Cluster
from curve_storage.client.copyset_client import Buffer, Failure, Flight
from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.errors import ChunkNotExist, CurveError
from curve_storage.units import KiB, MiB
from curve_storage.wire.channel import Reply
from curve_storage.wire.messages import EXTENT, VECTOR, MessageType

SMALL: Final = 64 * KiB
"""The length in bytes of the largest request that is batched."""
MOST: Final = 128
MOST_BYTES: Final = MiB
ENOUGH: Final = 128 * KiB
"""A write batch of this many bytes is sent even while another one to the same copyset is in flight."""

_READ: Final = int(MessageType.CHUNK_READ)
_WRITE: Final = int(MessageType.CHUNK_WRITE)
_READV: Final = int(MessageType.CHUNK_READV)
_WRITEV: Final = int(MessageType.CHUNK_WRITEV)

Done = Callable[[Buffer, BaseException | None], None]
"""The completion callback of a batched request. It is called once, in a later iteration of the event loop.

Its arguments are the data that was read (empty for a write) and the error, which is None on success.
"""


class Small:
    """A read or write of whole blocks within one chunk. For a read, `payload` is empty and `seq` is 0."""

    __slots__ = ("chunk", "done", "length", "offset", "payload", "seq")

    def __init__(self, chunk: int, offset: int, length: int, payload: Buffer, done: Done) -> None:
        self.chunk = chunk
        self.offset = offset
        self.length = length
        self.payload = payload
        self.done = done
        self.seq = 0


class Vector:
    """Requests for one copyset that are sent in one frame. `kind` is CHUNK_READ or CHUNK_WRITE."""

    __slots__ = ("generation", "group", "kind", "requests", "size")

    def __init__(self, kind: int, group: int) -> None:
        self.kind = kind
        self.group = group
        self.requests: list[Small] = []
        self.size = 0
        self.generation = 0


class VectorPath(DataPath):
    """A `DataPath` with an additional fast path that batches small requests."""

    def __init__(self, cluster: Cluster, session: Session, stall: StallMonitor, *, patience: float | None) -> None:
        super().__init__(cluster, session, stall, patience=patience)
        self._loop = asyncio.get_running_loop()
        self._open: dict[tuple[int, int], Vector] = {}
        self._due = False
        self._crowd = False
        self._alone = TaskSet()
        # The number of write batches in flight for each Raft group.
        self._writing: dict[int, int] = {}
        self.calls.on_look = self._send_waiting

    @property
    def inflight(self) -> int:
        return self.calls.inflight + len(self._alone) + len(self._open)

    def start_read(self, group: int, small: Small) -> None:
        """Queue a read for the next batch."""
        self._add(_READ, group, small)

    def start_write(self, group: int, small: Small) -> None:
        """Queue a write, which is applied exactly once. Its payload must not change until its callback runs."""
        small.seq = self.sequence(group).begin()
        self._add(_WRITE, group, small)

    def _add(self, kind: int, group: int, small: Small) -> None:
        key = (kind, group)
        vector = self._open.get(key)
        if vector is None:
            vector = self._open[key] = Vector(kind, group)
        elif len(vector.requests) >= MOST or vector.size + small.length > MOST_BYTES:
            self._send(vector)
            vector = self._open[key] = Vector(kind, group)
        vector.requests.append(small)
        vector.size += small.length

    def push(self) -> None:
        """Send the queued batches, except for small write batches whose copyset has writes in flight.

        If the last batch held several writes, more are likely to follow, so sending is deferred by one iteration of the
        event loop.
        """
        if self._open and not self._due:
            if self._crowd:
                self._due = True
                self._loop.call_soon(self._send_all)
            else:
                self._send_all()

    def _send_all(self) -> None:
        self._due = False
        vectors, self._open = self._open, {}
        for key, vector in vectors.items():
            if vector.kind == _WRITE and vector.size < ENOUGH and self._writing.get(vector.group):
                self._open[key] = vector
            else:
                self._send(vector)

    def _send_waiting(self) -> None:
        """Send all queued batches, so that they do not wait behind a slow batch whose leader may have changed."""
        vectors, self._open = self._open, {}
        for vector in vectors.values():
            self._send(vector)

    def _send(self, vector: Vector) -> None:
        group, writes, session, calls = vector.group, vector.kind == _WRITE, self._session, self.calls
        flight = Flight(vector.kind, calls.route(group), None)
        if calls.dead is not None or not calls.aim(flight):
            self._one_by_one(vector, None)
            return
        low = self.sequence(group).low if writes else 0
        vector.generation = session.generation
        parts = [VECTOR.pack(group, session.volume_id, session.epoch, vector.generation, 0, low)]
        payload: list[Buffer] = []
        pack = EXTENT.pack
        for small in vector.requests:
            parts.append(pack(small.chunk, small.seq, small.offset, small.length))
            if writes:
                payload.append(small.payload)
        if writes:
            self._writing[group] = self._writing.get(group, 0) + 1
        calls.begin(
            flight, _WRITEV if writes else _READV, b"".join(parts), payload,
            lambda reply, error: self._answered(vector, flight, reply, error),
        )  # fmt: skip

    def _answered(self, vector: Vector, flight: Flight, reply: Reply | None, error: BaseException | None) -> None:
        self._crowd = len(vector.requests) > 1 and vector.kind == _WRITE
        if vector.kind == _WRITE:
            self._writing[vector.group] -= 1
            if not self._due and (_WRITE, vector.group) in self._open:
                self._due = True
                self._loop.call_soon(self._send_all)
        if reply is not None:
            data = reply.payload
            if vector.kind == _WRITE:
                self._written(vector)
                return
            if len(data) == vector.size:
                self._read(vector, data)
                return
            error = self.calls.wrong_length(vector.group, vector.size, len(data))
        # A channel reports only CurveErrors.
        assert isinstance(error, CurveError)
        self._one_by_one(vector, (flight, vector.generation, error))

    def _written(self, vector: Vector) -> None:
        end = self.sequence(vector.group).end
        for small in vector.requests:
            end(small.seq)
        for small in vector.requests:
            small.done(b"", None)

    def _read(self, vector: Vector, data: memoryview) -> None:
        start = 0
        for small in vector.requests:
            end = start + small.length
            small.done(data[start:end], None)
            start = end

    def _one_by_one(self, vector: Vector, failure: Failure | None) -> None:
        for small in vector.requests:
            self._alone.spawn(self._go_alone(vector, small, failure))

    async def _go_alone(self, vector: Vector, small: Small, failure: Failure | None) -> None:
        """Run one request of a failed or unsent batch on its own, with retries, and call its callback."""
        group, writes = vector.group, vector.kind == _WRITE
        sequence = self.sequence(group) if writes else None
        data: Buffer = b""
        problem: BaseException | None = None
        try:
            reply = await self.request(
                vector.kind, group, small.chunk, small.offset, small.length, small.payload, sequence, small.seq, failure
            )
            data = reply.payload
        except ChunkNotExist as error:
            data, problem = (b"", error) if writes else (bytes(small.length), None)
        except BaseException as error:
            problem = error
        if sequence is not None:
            sequence.end(small.seq)
        small.done(data, problem)
