"""Send each read of a volume to the replica on this node or in its zone if that is safe and fast, else to the leader.

`wire.replica_reads` describes the protocol. `read_index` decides what is safe, and `replica_speed` what is fast. Only a
reply with data is believed. After any other outcome the read goes to the leader, where `DataPath` handles all errors.

A read must not return older data than a request that ended before it began. Three rules ensure that.

1. A replica can lag. The client therefore gets a *read index*, a log index that includes every committed write, from
   the leader. The replica applies it before it answers. The index *covers* the reads that began before it was
   requested: it is safe for them.

2. A volume's only writer also gets a *read lease*: no other node writes for a second. The index then covers later reads
   too, except of blocks that this client has since *touched*, by writing or reading them at the leader. Even a read
   counts, because it can reveal an unacknowledged write. For example:

       0.0 s  The client requests an index, and gets 100 with a lease.
       0.1 s  It writes block A, as entry 101. That touches A.
       0.2 s  It reads B from the replica, but A from the leader, because the replica may still be at 100.
       0.6 s  It renews the index, and gets 101, which covers A again.

3. A replica's files can be ahead of its applied entries, after a restart, a Raft snapshot or a repair. Say it is at 100
   and repairs A from a peer at 120. A read sees A as of 120, but once entry 110 rewrites A, the next sees older data.
   Each such event therefore changes the replica's *stamp*, a random number that every read must quote. If the stamps
   differ, the replica replies with its new stamp and no data. The client then discards its index, which could predate
   the repair, and requests a new one, which is at least 120. The client starts with the stamp 0, which no replica has.

A small read never waits for a read index, because the leader could answer the read itself in that time. It goes to the
leader, and the index is renewed in the background. A client without a read lease needs a new index for each read, so
only its large reads go to the nearest replica. That is the case for read-only and shared volumes.

Requests identify the writer, so that a fenced one is rejected: the *epoch* rises when the volume is attached to another
node, and the *generation* when it is opened for writing within an epoch. A read lease protects only against later
epochs. That suffices for a client with a machine ID: the MDS gives every writer without that ID a new epoch, and on the
machine itself, the volume host lets only one process at a time serve a volume. Other clients get no lease.
"""

import asyncio
from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec

from curve_storage.aio.tasks import TaskSet
from curve_storage.block.client.batching import MAX_BATCH_BYTES, MAX_BATCH_REQUESTS, BatchedRequest, BatchingDataPath
from curve_storage.block.client.read_index import ReadIndex
from curve_storage.block.client.replica_speed import ReplicaSpeed
from curve_storage.block.client.segment_map import Chunks
from curve_storage.block.client.session import VolumeSession
from curve_storage.client.cluster import Cluster
from curve_storage.client.copyset_client import ANY_LENGTH, Buffer
from curve_storage.client.routing import Route
from curve_storage.errors import CurveError, NotRestored
from curve_storage.units import CHUNK_SIZE, KiB, MiB
from curve_storage.wire.channel import Reply, ReplyCallback
from curve_storage.wire.messages import EXTENT, VECTOR, MessageType
from curve_storage.wire.replica_reads import REPLICA_READ_PREFIX, STAMP, ReadIndexReply, ReadIndexRequest

LARGE_READ_BYTES: Final = 32 * KiB
"""The length from which a read waits for a read index, to keep its data off the network."""
TIMEOUT_SECONDS: Final = 0.2
"""How long the nearest replica has for a small read. A large one gets a second more for each 4 MiB."""
MAX_ROUTE_AGE_SECONDS: Final = 60.0
"""How often reads fetch the members of a copyset again, after its nearby replica has been removed."""
_BYTES_PER_EXTRA_SECOND: Final = 4 * MiB
_MAX_ATTEMPTS: Final = 2
"""The attempts of a large read at the nearest replica. The first one may only learn its stamp."""

_READ_INDEX: Final = int(MessageType.READ_INDEX)
_REPLICA_READ: Final = int(MessageType.REPLICA_READ)
_pack_prefix: Final = REPLICA_READ_PREFIX.pack
_pack_vector: Final = VECTOR.pack
_pack_extent: Final = EXTENT.pack
_unpack_stamp: Final = STAMP.unpack
_STAMP_SIZE: Final = STAMP.size


class _Mutation(NamedTuple):
    """The blocks that a write or a discard changes."""

    group: int
    chunk: int
    offset: int
    length: int


class _NearBatch:
    """Reads of one copyset that `index` covers, and that are sent to its replica in one frame."""

    __slots__ = ("index", "requests", "route", "sent_at", "size")

    def __init__(self, route: Route, index: ReadIndex) -> None:
        self.route = route
        self.index = index
        self.requests: list[BatchedRequest] = []
        self.size = 0
        self.sent_at = 0.0

    def add(self, request: BatchedRequest) -> None:
        self.requests.append(request)
        self.size += request.length


class NearestReads:
    """Routes the chunk reads of one volume. Every write and discard must be reported when it begins and ends."""

    def __init__(self, cluster: Cluster, session: VolumeSession, data: BatchingDataPath) -> None:
        self._session = session
        self._data = data
        self._calls = data.calls
        self._monotonic = cluster.clock.monotonic
        self._read_bytes = cluster.read_bytes
        self._is_enabled = bool(cluster.node)
        self._wants_lease = bool(cluster.host) and not session.read_only and not session.shared_node
        # These two are by Raft group.
        self._indexes: dict[int, ReadIndex] = {}
        self._queued: dict[int, _NearBatch] = {}
        self._speeds: dict[str, ReplicaSpeed] = {}
        self._renewals: dict[ReadIndex, asyncio.Task[None]] = {}
        self._tasks = TaskSet()
        self._batches_in_flight = 0
        # The mutations in flight, by the keys that `begin_mutation` has returned.
        self._mutations: dict[int, _Mutation] = {}
        self._last_key = 0

    @property
    def inflight(self) -> int:
        return self._batches_in_flight + len(self._queued)

    async def close(self) -> None:
        """Stop the renewals. Call this after the data path has been closed, which fails the reads."""
        if self._tasks:
            await self._tasks.cancel_and_wait()

    def begin_mutation(self, group: int, chunk: int, offset: int, length: int) -> int:
        """Record that a write or a discard is about to be sent, and return the key for `end_mutation`."""
        if not (self._is_enabled and self._wants_lease):
            return 0
        self._last_key += 1
        self._mutations[self._last_key] = _Mutation(group, chunk, offset, length)
        self.touch(group, chunk, offset, length)
        return self._last_key

    def end_mutation(self, key: int) -> None:
        self._mutations.pop(key, None)

    def touch(self, group: int, chunk: int, offset: int, length: int) -> None:
        """Record that the leader may have newer data for a range than the read indexes requested so far include."""
        index = self._indexes.get(group)
        if index is not None:
            index.touch(chunk, offset, length, self._monotonic())

    def touch_segment(self, chunks: Chunks) -> None:
        """Record that a segment has become known, so that its chunks are read with a newer index.

        The MDS may have allocated it just now, for a restore. A replica that has not applied that would return zeros.
        """
        for group, chunk in chunks:
            self.touch(group, chunk, 0, CHUNK_SIZE)

    # ---- Single reads

    async def read(self, group: int, chunk: int, offset: int, length: int) -> memoryview:
        """Read a block-aligned range of a chunk. Errors are as for `DataPath.read`."""
        if not self._is_enabled:
            return await self._data.read(group, chunk, offset, length)
        route = self._calls.route(group)
        request = BatchedRequest(chunk, offset, length, b"", _ignore_outcome)
        data = await self._try_nearest(route, request)
        if data is not None:
            return data
        sent_at = self._monotonic()
        try:
            data = await self._data.read(group, chunk, offset, length)
        finally:
            self.touch(group, chunk, offset, length)
        self._record_leader_read(route, length, sent_at)
        return data

    async def _try_nearest(self, route: Route, request: BatchedRequest) -> memoryview | None:
        """Return the data from the nearest replica, or None if the read must go to the leader."""
        began_at = self._monotonic()
        is_large = request.length >= LARGE_READ_BYTES
        if is_large and not route.members:
            await asyncio.wait([self._calls.refresh_route(route)])
        for _ in range(_MAX_ATTEMPTS):
            index = self._choose_replica(route, self._monotonic())
            if index is None:
                return None
            if is_large:
                await self._wait_until_covered(route, index, request, began_at)
            self._renew_if_due(route, index, self._monotonic())
            if not index.covers(request.chunk, request.offset, request.length, began_at):
                return None
            batch = _NearBatch(route, index)
            batch.add(request)
            data = await self._send_and_wait(batch)
            # Another attempt can help only if the stamp has changed, in which case `_accept` has replaced the index.
            if data is not None or self._indexes.get(route.group) is index:
                return data
        return None

    def _send_and_wait(self, batch: _NearBatch) -> asyncio.Future[memoryview | None]:
        future: asyncio.Future[memoryview | None] = asyncio.get_running_loop().create_future()

        def finish(data: memoryview | None) -> None:
            # The future is done if the read was cancelled.
            if not future.done():
                future.set_result(data)

        self._send(batch, finish, flush=True)
        return future

    # ---- Batched reads

    def start_read(self, group: int, request: BatchedRequest) -> bool:
        """Queue a read for the next `submit`. Return False if it must wait for a read index, and so must use `read`."""
        if not self._is_enabled:
            self._data.start_read(group, request)
            return True
        now = self._monotonic()
        route = self._calls.route(group)
        index = self._choose_replica(route, now)
        if index is not None:
            self._renew_if_due(route, index, now)
            if index.covers(request.chunk, request.offset, request.length, now):
                self._queue(route, index, request)
                return True
        # A large read is worth waiting for a new index, or for the copyset's members if they are not known yet.
        if request.length >= LARGE_READ_BYTES and (index is not None or not route.members):
            return False
        self._start_at_leader(route, request, now)
        return True

    def submit(self) -> None:
        """Send the reads that are queued for nearby replicas. `BatchingDataPath.submit` sends the others."""
        if self._queued:
            batches = self._queued
            self._queued = {}
            for batch in batches.values():
                self._send_batch(batch, flush=len(batches) == 1)
            # On a large volume, each batch has its own copyset. Those for one chunkserver share a system call.
            for batch in batches.values():
                self._calls.channel(batch.index.address).flush()

    def _queue(self, route: Route, index: ReadIndex, request: BatchedRequest) -> None:
        batch = self._queued.get(route.group)
        if batch is not None:
            is_full = len(batch.requests) >= MAX_BATCH_REQUESTS or batch.size + request.length > MAX_BATCH_BYTES
            if is_full or batch.index is not index:
                self._send_batch(batch, flush=True)
                batch = None
        if batch is None:
            batch = self._queued[route.group] = _NearBatch(route, index)
        batch.add(request)

    def _send_batch(self, batch: _NearBatch, *, flush: bool) -> None:
        self._send(batch, lambda data: self._finish_batch(batch, data), flush=flush)

    def _finish_batch(self, batch: _NearBatch, data: memoryview | None) -> None:
        if data is None:
            for request in batch.requests:
                self._start_at_leader(batch.route, request, self._monotonic())
            self._data.submit()
            return
        start = 0
        for request in batch.requests:
            end = start + request.length
            request.done(data[start:end], None)
            start = end

    def _start_at_leader(self, route: Route, request: BatchedRequest, now: float) -> None:
        done = request.done
        chunk = request.chunk
        offset = request.offset
        length = request.length

        def ended(data: Buffer, error: BaseException | None) -> None:
            self.touch(route.group, chunk, offset, length)
            if error is None:
                self._record_leader_read(route, length, now)
            done(data, error)

        request.done = ended
        self._data.start_read(route.group, request)

    # ---- Choosing the replica

    def _choose_replica(self, route: Route, now: float) -> ReadIndex | None:
        """Return the read index for the copyset's nearest replica, or None if reads should go to the leader."""
        member_id = route.nearer_than_leader()
        if self._calls.fatal_error is not None:
            return None
        if not member_id:
            # The copyset once had a replica on this node or in its zone, and now has none (`route.near` is empty). If
            # one returns, no request fails, so only fetching the members again from time to time reveals it.
            has_lost_near_replica = not route.near and route.group in self._indexes
            if has_lost_near_replica and now - route.refreshed_at > MAX_ROUTE_AGE_SECONDS:
                self._calls.refresh_route(route)
            return None
        address = route.members[member_id]
        if self._speed_of(address).is_avoided(now):
            return None
        index = self._indexes.get(route.group)
        # A chunkserver whose disk was replaced has a new ID, but may have its old address.
        if index is None or index.member_id != member_id or index.address != address:
            index = self._indexes[route.group] = ReadIndex(member_id, address, 0)
        return index

    def _speed_of(self, address: str) -> ReplicaSpeed:
        speed = self._speeds.get(address)
        if speed is None:
            speed = self._speeds[address] = ReplicaSpeed()
        return speed

    def _record_leader_read(self, route: Route, length: int, sent_at: float) -> None:
        self._read_bytes[route.distance_of(route.leader)] += length
        index = self._indexes.get(route.group)
        if index is not None:
            now = self._monotonic()
            self._speed_of(index.address).record_leader_read(now - sent_at, length, now)

    # ---- Read indexes

    async def _wait_until_covered(
        self, route: Route, index: ReadIndex, request: BatchedRequest, began_at: float
    ) -> None:
        """Renew the read index if it does not cover the read. It still does not if that fails."""
        # A renewal that is in flight may be older than the read. The one after it is not.
        for _ in range(2):
            if index.covers(request.chunk, request.offset, request.length, began_at):
                return
            await asyncio.wait([self._renewal_of(route, index)])

    def _renew_if_due(self, route: Route, index: ReadIndex, now: float) -> None:
        if self._wants_lease and index.is_renewal_due(now):
            self._renewal_of(route, index)

    def _renewal_of(self, route: Route, index: ReadIndex) -> asyncio.Task[None]:
        """Return the task that renews a read index, starting one if necessary."""
        task = self._renewals.get(index)
        if task is None:
            index.begin_renewal()
            # Writes and discards in flight may commit after the leader has chosen the new index, so it must not cover
            # their blocks.
            for mutation in self._mutations.values():
                if mutation.group == route.group:
                    index.touch(mutation.chunk, mutation.offset, mutation.length, self._monotonic())
            task = self._renewals[index] = self._tasks.spawn(self._renew(route, index))
        return task

    async def _renew(self, route: Route, index: ReadIndex) -> None:
        session = self._session

        def pack(generation: int, _failed: CurveError | None) -> bytes:
            return msgspec.msgpack.encode(
                ReadIndexRequest(
                    route.group, session.volume_id, session.epoch, generation, index.member_id, self._wants_lease
                )
            )

        # The lease counts from the first attempt, because the reply does not say which attempt it answers.
        requested_at = self._monotonic()
        try:
            reply = await self._calls.call(_READ_INDEX, route.group, pack, b"", length=ANY_LENGTH)
            granted = msgspec.msgpack.decode(reply.meta, type=ReadIndexReply)
            index.finish_renewal(granted.index, requested_at, has_lease=granted.has_lease)
        except CurveError, msgspec.DecodeError:
            # The reads go to the leader, and get the error there if it concerns them.
            index.cancel_renewal()
            self._speed_of(index.address).record_failure(self._monotonic())
        finally:
            del self._renewals[index]

    # ---- Requests to the nearest replica

    def _send(self, batch: _NearBatch, on_done: Callable[[memoryview | None], None], *, flush: bool) -> None:
        """Send a batch once. `on_done` gets the data of all its reads, or None if they must be repeated."""
        session = self._session
        index = batch.index
        # The zeros are `sn`, a snapshot sequence number (0 reads the present contents), and `low`, which is for writes.
        parts = [
            _pack_prefix(index.index, index.stamp),
            _pack_vector(batch.route.group, session.volume_id, session.epoch, session.generation, 0, 0),
        ]
        for request in batch.requests:
            # An extent's own sequence number is 0 in every read.
            parts.append(_pack_extent(request.chunk, 0, request.offset, request.length))

        def on_outcome(reply: Reply | None, error: BaseException | None) -> None:
            self._batches_in_flight -= 1
            on_done(self._accept(batch, reply, error))

        self._batches_in_flight += 1
        batch.sent_at = self._monotonic()
        timeout = TIMEOUT_SECONDS + batch.size / _BYTES_PER_EXTRA_SECOND
        channel = self._calls.channel(index.address)
        outcome = ReplyCallback(on_outcome)
        channel.begin(_REPLICA_READ, b"".join(parts), b"", timeout=timeout, outcome=outcome, flush=flush)

    def _accept(self, batch: _NearBatch, reply: Reply | None, error: BaseException | None) -> memoryview | None:
        """Return the data of a reply if it may be used, and otherwise draw the consequences."""
        route = batch.route
        index = batch.index
        # Blocks that are still in a backup are no fault of the replica.
        if self._calls.fatal_error is not None or isinstance(error, NotRestored):
            return None
        if reply is None or len(reply.meta) != _STAMP_SIZE:
            self._avoid(route, index)
            return None
        # A replica may answer with newer data than the index demands, say as of entry 120 for the index 100. That is
        # safe only while later reads go to the same replica with the same stamp. Another one may still be at 105.
        if self._is_replaced(route, index):
            return None
        stamp: int = _unpack_stamp(reply.meta)[0]
        now = self._monotonic()
        if stamp != index.stamp:
            # A replica that keeps fetching blocks from its peers gets a new stamp each time, and never answers.
            if index.stamp:
                self._speed_of(index.address).record_slow_read(now)
            self._indexes[route.group] = ReadIndex(index.member_id, index.address, stamp)
            return None
        if len(reply.payload) != batch.size:
            self._avoid(route, index)
            return None
        self._speed_of(index.address).record_read(now - batch.sent_at, batch.size, now)
        self._read_bytes[route.distance_of(index.member_id)] += batch.size
        return reply.payload

    def _is_replaced(self, route: Route, index: ReadIndex) -> bool:
        return self._indexes.get(route.group) is not index

    def _avoid(self, route: Route, index: ReadIndex) -> None:
        self._speed_of(index.address).record_failure(self._monotonic())
        # The replica may have been removed, or its chunkserver may have a new address.
        self._calls.refresh_route(route)


def _ignore_outcome(_data: Buffer, _error: BaseException | None) -> None:
    """Do nothing. This is the callback of a read whose caller awaits it."""
