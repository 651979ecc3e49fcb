"""Read the objects of an object server directly from the chunkservers, with tickets that the server issues.

This is only a shortcut. It makes one attempt, and the caller sends a GET to the object server after any failure. That
GET also makes the server find a copyset's new leader, whose address then comes with the next tickets.

A *ticket* is a signed permission to read one part of an object from one chunkserver. Tickets expire, and are cached
until shortly before that.

The caller verifies data with checksums that each cover a fixed piece of the object. The *margins* of a read are the
rest of its first and of its last piece. A chunkserver can send their checksums instead of their data, which keeps small
reads small.
"""

import asyncio
from collections import OrderedDict
from typing import Final

from curve_storage.aio.sweeper import Sweeper
from curve_storage.aio.tasks import TaskSet
from curve_storage.errors import CurveError
from curve_storage.objectstore.direct_access import ChunkserverConnections, Connection, FailurePause
from curve_storage.objectstore.objectserver_client import ObjectServerClient
from curve_storage.objectstore.protocol import ObjectPart
from curve_storage.telemetry import logs
from curve_storage.wire.channel import ChannelPool, Reply
from curve_storage.wire.connection import SHARED_POOL
from curve_storage.wire.messages import MessageType
from curve_storage.wire.tickets import LIFETIME, MARGIN_CHECKSUMS, READ

TIMEOUT: Final = 2.0
"""Seconds to wait for a chunkserver's reply."""
_CONNECT_WAIT: Final = 0.1
"""Seconds for which reads wait for a new connection."""
_TICKET_SECONDS: Final = 0.8 * LIFETIME
"""Seconds for which a ticket is used. The margin allows for differences between the servers' clocks."""
_NO_TICKET_SECONDS: Final = 1.0
"""Seconds after which tickets are requested again for an object that got none."""
_MAX_OBJECTS: Final = 8192
"""The maximum number of objects whose tickets are kept."""
_SWEEP_INTERVAL: Final = 30.0
_MAX_PAUSE: Final = 10.0
"""The longest time in seconds for which repeated failures suspend direct reads."""
_TICKET_READ: Final = int(MessageType.TICKET_READ)

_log: Final = logs.get("direct")


class DirectData:
    """The result of a direct read from the chunkservers: the data of an object from `offset` on, and two checksums.

    These are the CRC32C of the margins, the ranges just before and after the data that the caller needs for
    verification. Each is 0 unless its margin was left out of the data.
    """

    def __init__(self, offset: int, data: memoryview, checksum_before: int, checksum_after: int) -> None:
        self.offset = offset
        self.data = data
        self.checksum_before = checksum_before
        self.checksum_after = checksum_after


class _ReadPlan:
    """The requests with which a range of an object and its margins are read. See `DirectReader.read`.

    Take the range from 8 to 12 KiB, with margins of 8 KiB before it and 52 KiB after it. If one part of the object has
    all of 0 to 64 KiB, a single request returns 8 to 12 KiB and two checksums. If two parts meet at 32 KiB, two
    requests return the data of 0 to 32 and of 32 to 64 KiB.

    Attributes:
        addresses, metas: The chunkserver and the encoded request for each part of the object that is needed.
        start, end: The range of the object that the replies contain together.
    """

    def __init__(self, parts: list[ObjectPart], start: int, end: int, before: int, after: int) -> None:
        self.addresses: list[str] = []
        self.metas: list[bytes] = []
        self.start = start - before
        self.end = end + after
        part_start = 0
        for part in parts:
            first = max(self.start, part_start)
            last = min(self.end, part_start + part.length)
            if first == self.start and last == self.end:
                # One part has everything, so its chunkserver can send checksums instead of the margins.
                self._add(part, READ.pack(start - part_start, end - start, before, after))
                self.start, self.end = start, end
                break
            if first < last:
                self._add(part, READ.pack(first - part_start, last - first, 0, 0))
            part_start += part.length

    def _add(self, part: ObjectPart, request: bytes) -> None:
        self.addresses.append(part.address)
        self.metas.append(request + part.ticket)

    def join(self, replies: list[Reply]) -> DirectData:
        """Combine the replies to the requests."""
        if len(replies) == 1:
            checksum_before, checksum_after = MARGIN_CHECKSUMS.unpack(replies[0].meta)
            return DirectData(self.start, replies[0].payload, checksum_before, checksum_after)
        data = SHARED_POOL.take(self.end - self.start)
        position = 0
        for reply in replies:
            data[position : position + len(reply.payload)] = reply.payload
            position += len(reply.payload)
        return DirectData(self.start, data, checksum_before=0, checksum_after=0)


class DirectReader:
    """Reads the objects of one store from the chunkservers. It does not verify the data.

    After each `read`, the caller must call `record_success` or `record_failure`.

    Args:
        channels: Connections that present the same token as those of `store`. `close` closes them.

    Attributes:
        read_bytes: The bytes of all successful reads.
        fallbacks: The number of reads that were left to the object server.
    """

    def __init__(self, store: ObjectServerClient, channels: ChannelPool) -> None:
        self.read_bytes = self.fallbacks = 0
        self._store = store
        self._loop = asyncio.get_running_loop()
        self._tickets: OrderedDict[str, tuple[float, list[ObjectPart]]] = OrderedDict()
        """The expiry time and the parts of each object, with the oldest first."""
        self._requests: dict[str, asyncio.Task[None]] = {}
        """The requests for tickets that are in progress, by the first name in each."""
        self._connections = ChunkserverConnections(channels, _CONNECT_WAIT)
        self._pause = FailurePause(_MAX_PAUSE)
        self._tasks = TaskSet()
        self._sweeper = Sweeper("read tickets", self._tickets, self._drop_expired, interval=_SWEEP_INTERVAL, log=_log)

    @property
    def is_paused(self) -> bool:
        """Whether direct reads from the chunkservers are suspended because too many have failed."""
        return self._pause.is_active

    def record_success(self, size: int) -> None:
        """Record a successful direct read of `size` bytes. Direct reads resume if failures had suspended them."""
        self._pause.record_success()
        self.read_bytes += size

    def record_failure(self) -> None:
        """Count a read that is left to the object server. Repeated failures pause direct reads."""
        self.fallbacks += 1
        self._pause.record_failure()

    def needs_tickets(self, name: str) -> bool:
        """Return whether `request_tickets` must be called before this object is read."""
        known = self._tickets.get(name)
        if known is None:
            return True
        expires, _ = known
        return expires <= self._loop.time()

    def drop_tickets(self, name: str) -> None:
        """Forget an object's tickets, so that its next read requests new ones."""
        self._tickets.pop(name, None)

    async def request_tickets(self, names: list[str]) -> None:
        """Try to get tickets for these objects. Concurrent calls with the same names share one request."""
        if names[0] not in self._requests:
            self._requests[names[0]] = self._tasks.spawn(self._request_tickets(names))
        await asyncio.wait([self._requests[names[0]]])

    async def _request_tickets(self, names: list[str]) -> None:
        started = self._loop.time()
        try:
            found = await self._store.request_tickets(names)
        except CurveError:
            return
        finally:
            del self._requests[names[0]]
        for name, parts in zip(names, found, strict=False):
            self._tickets[name] = started + (_TICKET_SECONDS if parts else _NO_TICKET_SECONDS), parts
            self._tickets.move_to_end(name)
        while len(self._tickets) > _MAX_OBJECTS:
            self._tickets.popitem(last=False)
        self._sweeper.start()

    async def read(self, name: str, start: int, end: int, before: int, after: int) -> DirectData | None:
        """Read a range of an object directly from the chunkservers with its cached tickets. Return None on failure.

        `before` and `after` are the lengths in bytes of the margins, the adjacent data whose checksums the caller needs
        (see `wire.tickets.READ`). If the range and its margins lie in several parts of the object, the result includes
        the data of the margins instead of their checksums.
        """
        known = self._tickets.get(name)
        if known is None:
            return None
        _, parts = known
        plan = _ReadPlan(parts, start, end, before, after)
        connections = await self._connections.connect(plan.addresses)
        if connections is None:
            return None
        replies = await self._send(connections, plan.metas)
        if replies is not None and sum([len(reply.payload) for reply in replies]) == plan.end - plan.start:
            return plan.join(replies)
        # The tickets may be outdated, for example by naming a former leader, so the next read requests new ones.
        if plan.addresses:
            self.drop_tickets(name)
        return None

    async def _send(self, connections: list[Connection], metas: list[bytes]) -> list[Reply] | None:
        """Send one read over each connection, and return the replies, or None if any of them fails."""
        futures: list[asyncio.Future[Reply]] = []
        for number, connection in enumerate(connections):
            futures.append(self._loop.create_future())
            connection.channel.begin(_TICKET_READ, metas[number], b"", timeout=TIMEOUT, outcome=futures[-1])
        replies: list[Reply] = []
        try:
            for future in futures:
                replies.append(await future)
        except CurveError as error:
            # The replies are awaited in order, so the first one that is missing has failed.
            connections[len(replies)].record_error(error)
            return None
        finally:
            for future in futures[len(replies) :]:
                future.cancel()
        return replies

    async def _drop_expired(self) -> None:
        for name in [name for name in self._tickets if self.needs_tickets(name)]:
            del self._tickets[name]

    async def close(self) -> None:
        await self._tasks.cancel_and_wait()
        await self._sweeper.stop()
        await self._connections.close()
