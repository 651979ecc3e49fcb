"""Accept TCP connections from anyone, in such a way that no client can keep another out.

If a server refuses connections beyond a limit, one client can shut out all others by reaching that limit. This one
always accepts, and makes room by closing the oldest connection of the client that has the most. A connection counts
from before its TLS handshake.
"""

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from curve_storage.system.network import listen_arguments

MAX_CONNECTIONS: Final = 512
HANDSHAKE_TIMEOUT: Final = 20.0
_BACKLOG: Final = 4096
_ACCEPTS_PER_ITERATION: Final = 64
"""Limits the share of new connections, and of their TLS handshakes, in one iteration of the event loop."""
_ACCEPT_RETRY_SECONDS: Final = 0.1

Serve = Callable[[socket.socket, str], Awaitable[None]]
"""Handles a connection, given its socket and the client's IP address. It must close the socket if it is cancelled."""


@dataclass(eq=False)
class _Connection:
    """An accepted connection.

    Attributes:
        client: For whom it counts: the peer's address, or the name that `Listener.assign` has given it.
        started: Whether `serve` has taken over the socket. Until then, the listener must close it.
    """

    peer: tuple[str, int]
    client: str
    task: asyncio.Task[None] | None = None
    started: bool = False


class Listener:
    """Runs `serve` for each connection. A connection counts against `limit` until `serve` returns."""

    def __init__(self, serve: Serve, limit: int = MAX_CONNECTIONS) -> None:
        self._serve = serve
        self._limit = limit
        self._socket: socket.socket | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._by_peer: dict[tuple[str, int], _Connection] = {}
        self._by_client: dict[str, dict[_Connection, None]] = {}
        """The connections of each client, oldest first."""
        self._count = 0

    def start(self, host: str, port: int, *, receive_bytes: int = 0) -> int:
        """Start listening and return the bound port. Raises OSError if the address cannot be used.

        `receive_bytes` sets the size of each connection's receive buffer, which limits the work that one read causes.
        """
        listening = _bind(host, port)
        if receive_bytes:
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_bytes)
        self.start_on(listening)
        return int(listening.getsockname()[1])

    def start_on(self, listening: socket.socket) -> None:
        """Take over a bound socket and listen on it. All peers of a Unix socket count as one client."""
        listening.listen(_BACKLOG)
        listening.setblocking(False)
        self._socket = listening
        self._resume()

    async def stop(self) -> None:
        """Stop listening, and close the connections that `serve` still handles."""
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket.fileno())
            self._socket.close()
            self._socket = None
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def assign(self, transport: asyncio.BaseTransport | None, client: str) -> None:
        """Count a connection for an authenticated client instead of its address, which a proxy shares with others."""
        peer = transport.get_extra_info("peername") if transport is not None else None
        connection = self._by_peer.get(peer[:2]) if peer else None
        if connection is not None and connection.client != client:
            self._remove(connection)
            connection.client = client
            self._add(connection)

    def _resume(self) -> None:
        if self._socket is not None:
            asyncio.get_running_loop().add_reader(self._socket.fileno(), self._accept, self._socket)

    def _accept(self, listening: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        for _ in range(_ACCEPTS_PER_ITERATION):
            try:
                accepted, peer = listening.accept()
            except BlockingIOError, ConnectionAbortedError:
                return
            except OSError:
                # The process is out of descriptors or memory, and the socket stays readable.
                self._evict()
                loop.remove_reader(listening.fileno())
                loop.call_later(_ACCEPT_RETRY_SECONDS, self._resume)
                return
            if self._count >= self._limit:
                self._evict()
            if listening.family == socket.AF_UNIX:
                peer = ("", accepted.fileno())
            connection = _Connection(peer[:2], peer[0])
            connection.task = loop.create_task(self._run(connection, accepted))
            connection.task.add_done_callback(partial(self._on_done, connection, accepted))
            self._tasks.add(connection.task)
            self._add(connection)

    async def _run(self, connection: _Connection, accepted: socket.socket) -> None:
        # Anyone can disconnect, be too slow or fail the handshake, so none of that is logged.
        with suppress(OSError, asyncio.IncompleteReadError):
            accepted.setblocking(False)
            if accepted.family != socket.AF_UNIX:
                accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.started = True
            await self._serve(accepted, connection.peer[0])

    def _on_done(self, connection: _Connection, accepted: socket.socket, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        self._remove(connection)
        connection.task = None
        if not connection.started:
            accepted.close()

    def _evict(self) -> None:
        """Close the oldest connection of the client that has the most."""
        if self._by_client:
            most = max(self._by_client.values(), key=len)
            oldest = next(iter(most))
            self._remove(oldest)
            if oldest.task is not None:
                oldest.task.cancel()

    def _add(self, connection: _Connection) -> None:
        self._by_client.setdefault(connection.client, {})[connection] = None
        self._by_peer[connection.peer] = connection
        self._count += 1

    def _remove(self, connection: _Connection) -> None:
        own = self._by_client.get(connection.client, {})
        if connection not in own:
            return
        del own[connection]
        self._count -= 1
        if not own:
            del self._by_client[connection.client]
        if self._by_peer.get(connection.peer) is connection:
            del self._by_peer[connection.peer]


def _bind(host: str, port: int) -> socket.socket:
    arguments = listen_arguments(host, port)
    listening: socket.socket | None = arguments.get("sock")
    if listening is None:
        # If a name has addresses of both families, the IPv4 address sorts first.
        found = socket.getaddrinfo(arguments["host"], port, type=socket.SOCK_STREAM)
        family, _, _, _, address = min(found, key=lambda each: each[0])
        listening = socket.create_server(address, family=family)
    return listening


@asynccontextmanager
async def _connected(
    accepted: socket.socket, guard: _Guard, tls: ssl.SSLContext | None
) -> AsyncIterator[asyncio.Transport]:
    """Provide the transport of a connection, and abort it afterwards unless it has ended."""
    options: dict[str, Any] = {"ssl": tls, "ssl_handshake_timeout": HANDSHAKE_TIMEOUT} if tls is not None else {}
    transport, _ = await asyncio.get_running_loop().connect_accepted_socket(lambda: guard, accepted, **options)
    try:
        yield transport
    finally:
        if not guard.closed.is_set():
            transport.abort()


@asynccontextmanager
async def open_streams(
    accepted: socket.socket, limit: int, tls: ssl.SSLContext | None = None
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Wrap an accepted socket in asyncio streams. On exit, close the connection and discard any unsent data.

    `limit` is the most bytes that the reader searches for a separator. A client that sends more than twice as much in
    total is disconnected.
    """
    reader = asyncio.StreamReader(limit)
    protocol = asyncio.StreamReaderProtocol(reader)
    async with _connected(accepted, _Guard(protocol, 2 * limit), tls) as transport:
        writer = asyncio.StreamWriter(transport, protocol, reader, asyncio.get_running_loop())
        yield reader, writer


async def serve_protocol(
    factory: Callable[[], asyncio.Protocol], max_bytes: int, accepted: socket.socket, _address: str
) -> None:
    """Pass a connection to a new protocol, such as aiohttp's, and wait until it is closed.

    The connection is aborted on cancellation, and if the client sends more than `max_bytes` in total.
    """
    guard = _Guard(factory(), max_bytes)
    async with _connected(accepted, guard, None):
        await guard.closed.wait()


class _Guard(asyncio.Protocol):
    """Passes all events on to another protocol, and sets `closed` when the connection ends.

    It aborts the connection instead of passing on more than `max_bytes`, which bounds the memory of any parser.
    """

    def __init__(self, protocol: asyncio.Protocol, max_bytes: int) -> None:
        self._protocol = protocol
        self._bytes_left = max_bytes
        self._transport: Any = None
        self.closed = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        self._protocol.connection_made(transport)

    def data_received(self, data: bytes) -> None:
        self._bytes_left -= len(data)
        if self._bytes_left < 0:
            self._transport.abort()
        else:
            self._protocol.data_received(data)

    def eof_received(self) -> bool | None:
        return self._protocol.eof_received()

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self.closed.set()
        self._protocol.connection_lost(exc)
