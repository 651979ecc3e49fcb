"""TLS connections of the data plane: the TLS layer of aiofastnet on top of the event loop's transports.

aiofastnet runs OpenSSL directly on two fixed buffers and on those of the protocol, which saves copies and allocations
(`python -m bench.micro.wire`). Only this module knows the library, whose version is pinned because the layer is not in
its public interface. The public functions cannot be used, because they poll the socket themselves. On uvloop, they then
miss a reset that arrives together with data, so the connection would stay open forever.

The layers of a connection are, from top to bottom: the data-plane protocol, `_TlsTransport`, aiofastnet's transport
(`_inner`), and the event loop's transport for the socket. In the TLS mode AuthenticateOnly and on
`node_sockets`, both ends may choose to continue unencrypted after the handshake. The module `cleartext` then replaces
the two layers in the middle.
"""

import asyncio
import logging
import socket
import ssl
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final, cast

from aiofastnet.ssl_transport import SSLTransport_Transport

from curve_storage.system.listener import HANDSHAKE_TIMEOUT
from curve_storage.units import KiB
from curve_storage.wire import cleartext
from curve_storage.wire.frame import Buffer
from curve_storage.wire.tls import SERVER_NAME, Handshake, TlsContexts

_BUFFER_SIZE: Final = 8 * (16 * KiB + 64)
"""The size of a connection's buffer for encrypted data in each direction: eight TLS records."""
_SLICE_SIZE: Final = 128 * KiB
"""The most bytes that are passed to aiofastnet at a time."""


class _TlsTransport(asyncio.BufferedProtocol):
    """The transport of a data-plane protocol, and itself the protocol of aiofastnet's transport.

    aiofastnet encrypts all that it is given at once, and so copies whatever the socket does not take. This class queues
    references instead, as the event loop does without TLS, and passes the data on in slices while the socket takes it.
    """

    def __init__(self, protocol: asyncio.BufferedProtocol, contexts: TlsContexts, handshake: Handshake) -> None:
        self._protocol = protocol
        self._contexts = contexts
        self._handshake = handshake
        self._inner: Any = None
        self._queue: deque[memoryview] = deque()
        self._queued_bytes = 0
        self._is_socket_full = False
        self._is_protocol_paused = False
        self._high_water = _SLICE_SIZE
        # Received data goes to the protocol without a detour.
        self.get_buffer = protocol.get_buffer  # type: ignore[method-assign]
        self.buffer_updated = protocol.buffer_updated  # type: ignore[method-assign]

    # ---- called by aiofastnet

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._inner = transport
        # With this limit, aiofastnet calls `pause_writing` as soon as the socket leaves any data untaken.
        self._inner.set_write_buffer_limits(high=0)
        # `contexts` aborts this connection if its handshake becomes outdated.
        self._contexts.watch(self, self._handshake)
        self._protocol.connection_made(cast(asyncio.Transport, self))

    def connection_lost(self, exc: Exception | None) -> None:
        self._contexts.forget(self)
        self._queue.clear()
        self._queued_bytes = 0
        self._protocol.connection_lost(exc)

    def eof_received(self) -> None:
        self._protocol.eof_received()

    def pause_writing(self) -> None:
        self._is_socket_full = True

    def resume_writing(self) -> None:
        self._is_socket_full = False
        self._pass_on()

    # ---- called by the protocol

    def write(self, data: Buffer) -> None:
        """Send the data, which must not change afterwards."""
        if self._inner.is_closing():
            return
        if self._queue or self._is_socket_full or len(data) > _SLICE_SIZE:
            self._queue.append(memoryview(data))
            self._queued_bytes += len(data)
            self._pass_on()
        else:
            self._inner.write(data)

    def get_write_buffer_size(self) -> int:
        return self._queued_bytes + int(self._inner.get_write_buffer_size())

    def set_write_buffer_limits(self, high: int) -> None:
        self._high_water = high

    def get_extra_info(self, name: str) -> Any:
        return self._inner.get_extra_info(name)

    def is_closing(self) -> bool:
        return bool(self._inner.is_closing())

    def pause_reading(self) -> None:
        self._inner.pause_reading()

    def resume_reading(self) -> None:
        self._inner.resume_reading()

    def close(self) -> None:
        # aiofastnet sends what it has before it closes the connection, but accepts nothing more.
        while self._queue and not self._inner.is_closing():
            self._inner.write(self._queue.popleft())
        self._queue.clear()
        self._queued_bytes = 0
        self._inner.close()

    def abort(self) -> None:
        self._queue.clear()
        self._queued_bytes = 0
        self._inner.abort()

    def _pass_on(self) -> None:
        """Write queued data until the socket is full, and then pause or resume the protocol."""
        queue = self._queue
        inner = self._inner
        while queue and not self._is_socket_full and not inner.is_closing():
            piece = queue.popleft()
            if len(piece) > _SLICE_SIZE:
                queue.appendleft(piece[_SLICE_SIZE:])
                piece = piece[:_SLICE_SIZE]
            self._queued_bytes -= len(piece)
            inner.write(piece)
        # As in asyncio's own transports, the protocol resumes only at a quarter of the limit, so that it does not
        # alternate with every write.
        if not self._is_protocol_paused and self._queued_bytes > self._high_water:
            self._is_protocol_paused = True
            self._protocol.pause_writing()
        elif self._is_protocol_paused and self._queued_bytes <= self._high_water // 4:
            self._is_protocol_paused = False
            self._protocol.resume_writing()


class _Negotiation(asyncio.BufferedProtocol):
    """The protocol of aiofastnet's transport until the handshake ends, when it installs its successor.

    Attributes:
        switch: What remains to be run if both ends have chosen cleartext.
    """

    def __init__(self, protocol: asyncio.BufferedProtocol, contexts: TlsContexts) -> None:
        self._protocol = protocol
        self._contexts = contexts
        self._handshake = Handshake(frozenset())
        self.switch: cleartext.Switch | None = None

    def begin(self) -> ssl.SSLContext:
        """Return the context for the handshake, which offers cleartext if the current mode permits it."""
        loaded = self._contexts.loaded()
        offers_cleartext = self._contexts.permits_cleartext()
        self._handshake = Handshake(loaded.authorities, offers_cleartext)
        # On a server, this also affects handshakes that have begun. `Switch` therefore checks the mode again.
        loaded.context.set_alpn_protocols([cleartext.protocol_for(self._contexts)] if offers_cleartext else [])
        return loaded.context

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        secure = cast(asyncio.Transport, transport)
        if secure.get_extra_info("ssl_object").selected_alpn_protocol() == cleartext.protocol_for(self._contexts):
            handshake = replace(self._handshake, offered_cleartext=True, is_cleartext=True)
            self.switch = cleartext.Switch(secure, self._contexts, handshake)
        else:
            successor = _TlsTransport(self._protocol, self._contexts, self._handshake)
            secure.set_protocol(successor)
            successor.connection_made(secure)


async def connect(protocol: asyncio.BufferedProtocol, host: str, port: int, contexts: TlsContexts) -> None:
    """Connect a protocol to a server and verify the server's certificate. Raises OSError, which includes SSLError."""
    connect_socket = partial(asyncio.get_running_loop().create_connection, host=host, port=port)
    await _handshake(connect_socket, protocol, contexts, SERVER_NAME)


async def connect_unix(protocol: asyncio.BufferedProtocol, connected: socket.socket, contexts: TlsContexts) -> None:
    """Do the same as `connect` on a Unix socket that is already connected. The socket is closed on failure."""
    connect_socket = partial(asyncio.get_running_loop().create_unix_connection, sock=connected)
    await _handshake(connect_socket, protocol, contexts, SERVER_NAME)


async def accept(
    factory: Callable[[], asyncio.BufferedProtocol], contexts: TlsContexts, accepted: socket.socket, _address: str
) -> None:
    """Complete the handshake of an accepted socket, and leave the connection to a new protocol. Raises OSError."""
    connect_socket = partial(asyncio.get_running_loop().connect_accepted_socket, sock=accepted)
    await _handshake(connect_socket, factory(), contexts, None)


async def _handshake(
    connect_socket: Callable[..., Awaitable[tuple[Any, Any]]],
    protocol: asyncio.BufferedProtocol,
    contexts: TlsContexts,
    server_name: str | None,
) -> None:
    """Run TLS over a transport of the event loop. `server_name` is the name to verify, or None on the server's side."""
    loop = asyncio.get_running_loop()
    done = loop.create_future()
    negotiation = _Negotiation(protocol, contexts)

    def create_layer() -> Any:
        return SSLTransport_Transport(
            loop,
            negotiation,
            negotiation.begin(),
            server_side=server_name is None,
            server_hostname=server_name,
            ssl_handshake_timeout=HANDSHAKE_TIMEOUT,
            ssl_shutdown_timeout=HANDSHAKE_TIMEOUT,
            ssl_incoming_bio_size=_BUFFER_SIZE,
            ssl_outgoing_bio_size=_BUFFER_SIZE,
            waiter=done,
        ).get_tls_protocol()

    transport = None
    try:
        transport, _ = await connect_socket(create_layer)
        await done
        if (switch := negotiation.switch) is not None:
            run = switch.run_as_server if server_name is None else switch.run_as_client
            async with asyncio.timeout(HANDSHAKE_TIMEOUT):
                await run(transport, protocol)
    except BaseException:
        # Nobody will retrieve a later error.
        done.cancel()
        if transport is not None:
            transport.abort()
        raise


def _is_worth_logging(record: logging.LogRecord) -> bool:
    # aiofastnet reports a peer that disconnects during the handshake to the event loop, with an exception class
    # in place of an exception. Anyone could fill the log that way. `connect` and `accept` raise the error anyway.
    return not (record.exc_info and record.exc_info[1] is ConnectionResetError)  # type: ignore[comparison-overlap]


logging.getLogger("asyncio").addFilter(_is_worth_logging)
