"""The client for `curve-objectserver`, which follows redirects to the active server (the holder) of a volume.

The first request goes to the store's address, usually a Kubernetes Service that leads to any of its servers. A standby
answers with the address of the holder, which the client then uses directly. If the holder stops answering, the client
returns to the Service and reports it as *suspect*, so that a standby checks it and may take over. If only this client
cannot reach the holder, it asks the standby to *relay* its requests for a while.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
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
from curve_storage.objectstore.protocol import MAX_DELETE_NAMES, ObjectPart, ObjectRequest, UploadCommit, encode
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


@dataclass(slots=True)
class _Hop:
    """One try of a request at one server.

    Attributes:
        holder: The server, or None if the hop goes to the Service.
        is_redirected: Whether the previous hop has named `holder`. Otherwise it is remembered from an earlier request.
        was_connected: Whether `channel` was already connected when the hop began.
        timeout: The client's timeout in seconds when the hop began.
        is_pinging: Whether the hop waits for the reply to a ping, and has not sent the request itself yet.
    """

    holder: ObjectServerHolder | None
    is_redirected: bool
    address: str
    channel: Channel
    was_connected: bool
    timeout: float
    is_pinging: bool = False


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

    async def begin_upload(self, name: str, size: int) -> list[ObjectPart]:
        """Return the addresses and tickets for writing an object directly, or none if it must be sent with `put`."""
        object_request = ObjectRequest(self._filesystem, name, length=size)
        return protocol.decode_upload_parts(await self._call(protocol.BEGIN_UPLOAD, object_request))

    async def commit_upload(self, name: str, receipts: list[bytes], rest: bytes, checksum: int) -> None:
        """Store an object that was written directly, except for `rest`. `checksum` is the CRC32C of all its data."""
        object_request = ObjectRequest(self._filesystem, name, checksum=checksum)
        await self._call(protocol.COMMIT_UPLOAD, object_request, encode(UploadCommit(receipts, rest)))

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
        except NotFound, Corruption, NoSpace, InvalidArgument, PermissionDenied:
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
        """Send a request to the holder, in as many hops as it takes to find it, and return the reply's payload."""
        await self._forget_exited_holder()
        holder = self._holder
        is_redirected = False
        hops_left = _MAX_HOPS
        while True:
            hops_left -= 1
            hop = await self._begin_hop(holder, is_redirected=is_redirected)
            try:
                return await self._send(hop, kind, object_request, payload, min_timeout)
            except NotLeader as error:
                await self._on_refused(hop, error)
                if not hops_left:
                    raise
                # Go to the holder that the error names, or back to the Service if it names none.
                holder = protocol.get_redirect_target(error)
            except (Unavailable, DeadlineExceeded) as error:
                # An error of the connection names its address. Any other was returned by the server.
                if error.where != hop.address:
                    raise
                should_try_service = await self._on_connection_failed(hop, error)
                if not (should_try_service and hops_left):
                    raise
                holder = None
            is_redirected = holder is not None

    async def _forget_exited_holder(self) -> None:
        """Forget a holder whose connection has closed. Connecting to its address could take seconds to fail."""
        holder = self._holder
        if holder and not self._channels.channel(holder.address).connected:
            self._holder = None
            await self._channels.drop(holder.address)

    async def _begin_hop(self, holder: ObjectServerHolder | None, *, is_redirected: bool) -> _Hop:
        if self._suspect_holder and not holder:
            await self._connect_to_service()
        address = holder.address if holder else self._address
        channel = self._channels.channel(address)
        return _Hop(holder, is_redirected, address, channel, was_connected=channel.connected, timeout=self._timeout)

    async def _send(
        self, hop: _Hop, kind: int, object_request: ObjectRequest, payload: bytes | memoryview, min_timeout: float
    ) -> memoryview:
        """Send a request to the server of a hop. If it succeeds, the next request goes the same way."""
        relay = asyncio.get_running_loop().time() < self._relay_until
        # The request names the holder, so that another server that has taken over its address refuses it.
        meta = encode(replace(object_request, holder=hop.holder, suspect_holder=self._suspect_holder, relay=relay))
        # Ping a new holder first, so that an unreachable one does not cost the full timeout.
        if hop.is_redirected and not hop.was_connected:
            hop.is_pinging = True
            await hop.channel.call(protocol.PING, b"", timeout=_HOLDER_PING_TIMEOUT)
            hop.is_pinging = False
        reply = await hop.channel.call(kind, meta, payload, timeout=max(hop.timeout, min_timeout))
        self._holder = hop.holder
        self._suspect_holder = False
        self._timeout = TIMEOUT
        return reply.payload

    async def _on_refused(self, hop: _Hop, error: NotLeader) -> None:
        """Handle the answer of a server that is not the holder. `error.leader` is set if it knows the holder."""
        # Another process has the holder's address now, or the holder cannot open the volume.
        if hop.is_redirected and not error.leader:
            self._suspect_holder = True
        # A standby that knows the holder may have to relay requests, so the connection to it is kept. Any other is
        # dropped, because a new one may lead to a better server.
        is_informed_standby = hop.holder is None and bool(error.leader)
        if not is_informed_standby:
            await self._drop_connection(hop)

    async def _on_connection_failed(self, hop: _Hop, error: CurveError) -> bool:
        """Handle a broken connection or a timeout, and return whether another hop through the Service may help."""
        self._suspect_holder = True
        is_timeout = isinstance(error, DeadlineExceeded)
        # After a redirect, the standby that sent it is known to be reachable while the holder is not. After a timeout,
        # the link to the holder may be broken in the same way. Relaying avoids that link.
        if is_timeout or hop.is_redirected:
            self._relay_until = asyncio.get_running_loop().time() + RELAY_SECONDS
        if is_timeout and not hop.is_pinging:
            # The request itself has timed out, which ends the attempt. The next one gets more time and a new
            # connection, because the machine may have failed silently, and its host name may now lead to another.
            self._timeout = min(2 * hop.timeout, _MAX_TIMEOUT)
            await self._drop_connection(hop)
            return False
        if hop.holder:
            await self._drop_connection(hop)
            return True
        # The hop went to the Service already, so only a new connection instead of an old one can make a difference.
        return hop.was_connected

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

    async def _drop_connection(self, hop: _Hop) -> None:
        # A concurrent request may have found a new holder meanwhile, which must not be forgotten.
        if self._holder == hop.holder:
            self._holder = None
        await self._channels.drop(hop.channel.address, hop.channel)
