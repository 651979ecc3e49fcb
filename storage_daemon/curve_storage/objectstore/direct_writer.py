"""Write large objects directly to the chunkservers, with write tickets from the object server.

An upload has three steps (see `wire.write_tickets`):

1. The object server reserves blocks for the object, and returns a ticket for each part of them.
2. The mount sends each part to the leader of its copyset, which answers with a receipt.
3. The mount commits the upload with the receipts. Only then does the object exist.

This is only a shortcut. It retries only while a leader is overloaded, and the caller sends a PUT to the object server
after any other failure. That PUT also frees the reserved blocks, and makes the server find a copyset's new leader.
"""

import asyncio
from typing import Final
from weakref import WeakValueDictionary

from crc32c import crc32c

from curve_storage.aio.backoff import Backoff
from curve_storage.aio.tasks import gather_all
from curve_storage.errors import CurveError, DeadlineExceeded, Overloaded, Unavailable
from curve_storage.objectstore.direct_access import ChunkserverConnections, Connection, FailurePause
from curve_storage.objectstore.objectserver_client import ObjectServerClient
from curve_storage.units import MiB
from curve_storage.wire.channel import ChannelPool
from curve_storage.wire.messages import MessageType
from curve_storage.wire.write_tickets import CHECKSUMS

MIN_DIRECT_SIZE = MiB
"""The size from which an object is written directly. A smaller one does not pay for the additional requests."""
TIMEOUT: Final = 5.0
"""Seconds to wait for a chunkserver's receipt."""
_CONNECT_WAIT: Final = 1.0
"""Seconds for which uploads wait for a new connection. An abandoned upload costs more than a read that falls back."""
_MAX_PARTS_IN_FLIGHT: Final = 2
"""The limit for each chunkserver. A leader replicates 8 MiB at a time, and rejects writes if too many more wait."""
_MAX_PAUSE: Final = 60.0
"""The longest pause in seconds. On a link that is too slow for TIMEOUT, each attempt wastes that much time."""


class DirectWriter:
    """Writes the objects of one store to the chunkservers.

    Args:
        channels: Connections that present the same token as those of `store`. `close` closes them. They should not be
            those of a `DirectReader`, whose small requests would wait behind whole objects.

    Attributes:
        written_bytes: The bytes of all objects that were written directly.
        fallbacks: The number of large objects that were left to the object server.
    """

    def __init__(self, store: ObjectServerClient, channels: ChannelPool) -> None:
        self.written_bytes = self.fallbacks = 0
        self._store = store
        self._connections = ChunkserverConnections(channels, _CONNECT_WAIT)
        self._windows: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        """Limits the parts in flight, by the address of their chunkserver."""
        self._pause = FailurePause(_MAX_PAUSE)

    async def put(self, name: str, data: bytes | memoryview) -> bool:
        """Try to store an object durably. Return False if the caller must send it to the object server.

        Raises Unavailable if the object server itself has not answered in time. Falling back to a PUT would wait
        for the same server again, whereas the caller may be able to use another store.
        """
        if len(data) < MIN_DIRECT_SIZE:
            return False
        try:
            is_stored = not self._pause.is_active and await self._upload(name, memoryview(data))
        except CurveError as error:
            # The object server's client names the store in its errors. This one is a timeout of that server.
            if error.where == self._store.where and isinstance(error.__cause__, DeadlineExceeded):
                self._pause.record_failure()
                raise
            is_stored = False
        if is_stored:
            self.written_bytes += len(data)
            self._pause.record_success()
        else:
            self.fallbacks += 1
            self._pause.record_failure()
        return is_stored

    async def _upload(self, name: str, data: memoryview) -> bool:
        parts = await self._store.begin_upload(name, len(data))
        connections = await self._connections.connect([part.address for part in parts])
        # There are no parts, and so no connections, if the object server wants the object in a PUT.
        if not connections:
            return False
        sends = []
        # One CRC32C runs over the whole object. Each part carries its value before and after that part's data, which
        # the leader verifies and signs in the receipt.
        checksum = 0
        rest = data
        for part, connection in zip(parts, connections, strict=True):
            payload, rest = rest[: part.length], rest[part.length :]
            before, checksum = checksum, crc32c(payload, checksum)
            sends.append(self._send_part(connection, CHECKSUMS.pack(before, checksum) + part.ticket, payload))
        receipts = await gather_all(sends)
        # The parts need not cover the end of the object. That `rest` goes to the object server with the commit.
        await self._store.commit_upload(name, receipts, bytes(rest), crc32c(rest, checksum))
        return True

    async def _send_part(self, connection: Connection, meta: bytes, payload: memoryview) -> bytes:
        """Send one part of an object to its chunkserver, and return the receipt."""
        channel = connection.channel
        now = asyncio.get_running_loop().time
        async with self._windows.setdefault(channel.address, asyncio.Semaphore(_MAX_PARTS_IN_FLIGHT)):
            deadline = now() + TIMEOUT
            backoff = Backoff(0.05, 1.0)
            # Another part may have failed while this one was waiting.
            while connection.is_working and now() < deadline:
                try:
                    return bytes((await channel.call(MessageType.TICKET_WRITE, meta, payload, timeout=TIMEOUT)).meta)
                # The ticket is still unused, and the object server would have to write to the same busy leader.
                except Overloaded:
                    await asyncio.sleep(backoff.next())
                except CurveError as error:
                    connection.record_error(error)
                    raise
        raise Unavailable("cannot write an object directly: the chunkserver is busy or silent", where=channel.address)

    async def close(self) -> None:
        await self._connections.close()
