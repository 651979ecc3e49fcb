"""The client for `curve-objectserver`, which follows redirects to the active server (the holder) of a volume.

The first request goes to the store's address, usually a Kubernetes Service that leads to any of its servers. A standby
answers with the address of the holder, which the client then uses directly. If the holder stops answering, the client
returns to the Service and reports it as *suspect*, so that a standby checks it and may take over. If only this client
cannot reach the holder, it asks the standby to *relay* its requests for a while.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from crc32c import crc32c
from msgspec.structs import replace

from curve_storage.errors import (
    Corruption,
    CurveError,
    DeadlineExceeded,
    InvalidArgument,
    NoSpace,
    NotFound,
    NotLeader,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
)
from curve_storage.model.holder import ObjectServerHolder
from curve_storage.objectstore import protocol
from curve_storage.objectstore.api import StoreSpace, copy_if_small
from curve_storage.objectstore.protocol import MAX_DELETE_NAMES, ObjectPart, ObjectRequest, encode
from curve_storage.wire.channel import Channel, ChannelPool

TIMEOUT = 10.0
"""The initial timeout of a request in seconds. It doubles after each timeout."""
_MAX_TIMEOUT: Final = 160.0
_MAX_HOPS: Final = 5
"""The maximum number of servers that one attempt contacts."""
RELAY_SECONDS = 60.0
"""Seconds for which requests go through a standby server before the active one is tried directly again."""
_HOLDER_PING_TIMEOUT: Final = 2.0
"""Seconds in which a holder that a redirect has named must answer a ping."""
_SERVICE_PING_TIMEOUT: Final = 0.4
"""Seconds in which a new connection to the Service must answer a ping before another one is tried."""
_SERVICE_PINGS: Final = 8


class ObjectServerClient:
    """Implements `ObjectStore` on an object server.

    Args:
        address: The host:port of the server or its Service. It is resolved for each connection.
        filesystem: The ID of the file system.
        channels: Connections that present the file system's token. The caller must close them.
        renew: Fetches a new token.
    """

    def __init__(
        self, address: str, filesystem: int, channels: ChannelPool, renew: Callable[[], Awaitable[None]]
    ) -> None:
        self.where = f"curve://{address}/{filesystem}"
        self._address = address
        self._filesystem = filesystem
        self._channels = channels
        self._renew = renew
        self._timeout = TIMEOUT
        self._holder: ObjectServerHolder | None = None
        """The holder that answered the last request directly, or None if requests go to the Service."""
        self._suspect_holder = False
        """Whether a server has failed this client since the last success. Requests pass this on to the server."""
        self._relay_until = 0.0
        """Until this time on the event loop's clock, requests ask a standby to relay them instead of redirecting."""
        self._connecting = asyncio.Lock()
        self._next_search = 0.0
        """The earliest time for `_connect_to_service` to ping again, after all its pings have gone unanswered."""

    async def prepare(self) -> None:
        await self._call(protocol.PREPARE, ObjectRequest(self._filesystem))

    async def put(self, name: str, data: bytes | memoryview) -> None:
        await self._call(protocol.PUT, ObjectRequest(self._filesystem, name, checksum=crc32c(data)), data)

    async def get(self, name: str, offset: int, length: int) -> bytes | memoryview:
        return copy_if_small(await self._call(protocol.GET, ObjectRequest(self._filesystem, name, offset, length)))

    async def request_tickets(self, names: list[str]) -> list[list[ObjectPart]]:
        """Return, for each object, the chunkserver addresses and signed permissions (tickets) for reading it directly.

        Raises Unavailable if the server issues no tickets.
        """
        return protocol.decode_parts(await self._call(protocol.TICKETS, ObjectRequest(self._filesystem), encode(names)))

    async def delete(self, names: list[str]) -> None:
        for first in range(0, len(names), MAX_DELETE_NAMES):
            await self._call(
                protocol.DELETE, ObjectRequest(self._filesystem), encode(names[first : first + MAX_DELETE_NAMES])
            )

    async def listing(self, after: str) -> list[tuple[str, int]]:
        return protocol.decode_listing(
            await self._call(protocol.LIST, ObjectRequest(self._filesystem, after), min_timeout=_MAX_TIMEOUT)
        )

    async def space(self) -> StoreSpace:
        return protocol.decode_space(await self._call(protocol.SPACE, ObjectRequest(self._filesystem)))

    async def clear(self) -> None:
        await self._call(protocol.CLEAR, ObjectRequest(self._filesystem), min_timeout=_MAX_TIMEOUT)

    async def _call(
        self, kind: int, object_request: ObjectRequest, payload: bytes | memoryview = b"", *, min_timeout: float = 0.0
    ) -> memoryview:
        """Send a request, renewing an expired token once. `min_timeout` is a lower bound on its timeout in seconds."""
        try:
            try:
                return await self._attempt(kind, object_request, payload, min_timeout)
            except Unauthenticated:
                with suppress(CurveError):
                    await self._renew()
                return await self._attempt(kind, object_request, payload, min_timeout)
        # These are the server's answers to the request. Any other error is reported as an outage of the store.
        except (NotFound, Corruption, NoSpace, InvalidArgument, PermissionDenied):
            raise
        except CurveError as error:
            raise Unavailable(
                f"the store cannot be used: {error.what.removeprefix('the store cannot be used: ')}",
                where=self.where,
                todo=error.todo or "See the log of the object server",
            ) from error

    async def _attempt(
        self, kind: int, object_request: ObjectRequest, payload: bytes | memoryview, min_timeout: float
    ) -> memoryview:
        """Send a request to the active object server, following redirects, and return the reply's payload.

        Each round of the loop is one *hop*, which goes to `holder` or, if that is None, to the Service. Its outcome
        decides what follows:

        - A reply ends the attempt, and the next request goes the same way.
        - NotLeader leads to the holder that it names, or back to the Service if it names none.
        - A broken connection or an unanswered ping leads back to the Service, unless this was a new connection to the
          Service already.
        - A timeout of the request itself ends the attempt, and gives the next one twice the time.
        """
        if self._holder and not self._channels.channel(self._holder.address).connected:
            # The holder has exited. Its address may be unassigned by now, and connecting to it would take seconds to
            # fail.
            gone = self._holder
            self._holder = None
            await self._channels.drop(gone.address)
        holder = self._holder
        hops_left = _MAX_HOPS
        # Whether the previous hop has named `holder`, as opposed to its being remembered from an earlier request.
        redirected = False
        while True:
            address = holder.address if holder else self._address
            hops_left -= 1
            if self._suspect_holder and not holder:
                await self._connect_to_service()
            channel = self._channels.channel(address)
            timeout = self._timeout
            relay = asyncio.get_running_loop().time() < self._relay_until
            was_connected = channel.connected
            # The request names the holder, so that another server that has taken over its address refuses it.
            meta = encode(replace(object_request, holder=holder, suspect_holder=self._suspect_holder, relay=relay))
            pinging = redirected and not was_connected
            try:
                # Ping first, so that an unreachable holder does not cost the full timeout.
                if pinging:
                    await channel.call(protocol.PING, b"", timeout=_HOLDER_PING_TIMEOUT)
                    pinging = False
                reply = await channel.call(kind, meta, payload, timeout=max(timeout, min_timeout))
            except NotLeader as error:
                # Another process has the holder's address now, or the holder cannot open the volume.
                if redirected and not error.leader:
                    self._suspect_holder = True
                # Drop the connection, because a new one may lead to another server. Only a connection through the
                # Service to a standby that knows the holder is kept, since that standby may have to relay requests.
                if holder or not error.leader:
                    await self._drop_connection(holder, channel)
                if not hops_left:
                    raise
                holder = protocol.get_redirect_target(error)
                redirected = holder is not None
            except (Unavailable, DeadlineExceeded) as error:
                # An error of the connection names its address. Any other was returned by the server, so the connection
                # works.
                if error.where != address:
                    raise
                self._suspect_holder = True
                timed_out = isinstance(error, DeadlineExceeded)
                # After a redirect, the standby that sent it is known to be reachable while the holder is not. After a
                # timeout, the link to the holder may be broken in the same way. Relaying avoids that link.
                if timed_out or redirected:
                    self._relay_until = asyncio.get_running_loop().time() + RELAY_SECONDS
                # From here on, `timed_out` means that the request itself timed out. A ping has a short timeout of its
                # own, and its failure is treated as a broken connection.
                timed_out = timed_out and not pinging
                # The server's machine may have failed silently, and its host name may now resolve to another one.
                if timed_out:
                    self._timeout = min(2 * timeout, _MAX_TIMEOUT)
                if timed_out or holder:
                    await self._drop_connection(holder, channel)
                # Going back to the Service helps only if this attempt went to a holder or used an old connection.
                if timed_out or not hops_left or not (holder or was_connected):
                    raise
                holder = None
                redirected = False
            else:
                self._holder = holder
                self._suspect_holder = False
                self._timeout = TIMEOUT
                return reply.payload

    async def _connect_to_service(self) -> None:
        """Connect to a responsive object server behind the Kubernetes Service, by pinging over several new connections.

        The Service may route a connection to a server that is unreachable. If none answers in time, the caller connects
        with the normal timeout, which also suits a slow network.
        """
        loop = asyncio.get_running_loop()
        async with self._connecting:
            if loop.time() < self._next_search:
                return
            for _ in range(_SERVICE_PINGS):
                channel = self._channels.channel(self._address)
                if channel.connected:
                    return
                try:
                    await channel.call(protocol.PING, b"", timeout=_SERVICE_PING_TIMEOUT)
                except DeadlineExceeded:
                    await self._channels.drop(self._address, channel)
                # The actual request will report this error.
                except CurveError:
                    return
            self._next_search = loop.time() + TIMEOUT

    async def _drop_connection(self, holder: ObjectServerHolder | None, channel: Channel) -> None:
        # A concurrent request may have found a new holder meanwhile, which must not be forgotten.
        if self._holder == holder:
            self._holder = None
        await self._channels.drop(channel.address, channel)
