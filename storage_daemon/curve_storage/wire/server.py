"""The data-plane server, which dispatches requests by type after checking their token, scope, size and the load.

A handler is called synchronously on the event loop, and must reply to its request exactly once, immediately or later.
The number and total size of requests in progress are limited across all connections. Beyond those limits, a request is
rejected with Overloaded before memory is allocated for its payload. Handlers of reads limit their replies in the same
way with `Request.reserve_reply`, which `ReplyLimits` implements.

A frame passes through `ServerConnection.admit` when its header and parameters (its *meta*) have arrived, and through
`deliver` when its payload is complete. A *one-way* message gets no reply, and does not count toward the limits.

A client presents its token in a HELLO message, which it repeats when the token changes. If the token is rejected or
expires, the connection stays open for a while and its requests are refused, so that the client can send a new one.

A refusal with the request ID 0 concerns the connection itself, which the server then closes.
"""

import asyncio
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from curve_storage.clock import SystemClock
from curve_storage.errors import (
    CurveError,
    Internal,
    InvalidArgument,
    Overloaded,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
    Unimplemented,
)
from curve_storage.startup.config import TlsFiles
from curve_storage.system.listener import Listener
from curve_storage.system.network import join_address, listen_arguments
from curve_storage.telemetry import logs
from curve_storage.units import MiB
from curve_storage.wire import metrics, tls_transport
from curve_storage.wire.authentication import Authentication
from curve_storage.wire.cleartext import decrypt_hello
from curve_storage.wire.connection import _printable
from curve_storage.wire.frame import KNOWN_LIMITS, ONEWAY, REPLY, Buffer, limits
from curve_storage.wire.handshake import Hello
from curve_storage.wire.messages import ONE_WAY, MessageType
from curve_storage.wire.node_sockets import NodeSocketListener
from curve_storage.wire.reply_limits import ReplyingConnection, ReplyLimits
from curve_storage.wire.status import encode_error, status_of
from curve_storage.wire.tls import TlsContexts
from curve_storage.wire.token import CLUSTER_SCOPE, MAX_REMAINING_SECONDS, TokenClaims, TokenVerifier

ANY: Final = "any"
_HELLO: Final = int(MessageType.HELLO)
_PING: Final = int(MessageType.PING)
_OPEN_TO_ALL: Final = (_HELLO, _PING)
_MAX_HANDSHAKES: Final = 1024
"""The maximum number of connections whose TLS handshake has not finished."""
_SWEEP_INTERVAL: Final = 2.5
"""Seconds between the checks of all connections for timeouts and invalid tokens."""
_OVERLOADED_STALL_SECONDS: Final = 2.0
"""Replaces `stall_timeout` for a partly received request while the server refuses others, whose place it takes."""
_CLOSE_TIMEOUT_SECONDS: Final = 5.0
"""How long a closed connection may take to send its remaining replies."""

log: Final = logs.get("wire.server")


class Request:
    """One received request. `payload` stays valid for as long as it, or a view of it, is referenced."""

    __slots__ = (
        "_answered", "_connection", "_counted", "_id", "_oneway", "_reply_size", "identity", "meta", "payload", "type",
    )  # fmt: skip

    def __init__(
        self,
        connection: ServerConnection,
        request_id: int,
        kind: int,
        meta: Buffer,
        payload: memoryview,
        oneway: int,
    ) -> None:
        self._connection = connection
        self._answered = False
        # Whether the request is included in the server's `inflight` and `inflight_bytes`.
        self._counted = not oneway
        self._id = request_id
        self._oneway = oneway
        self._reply_size = 0
        self.type = kind
        self.meta = meta
        self.payload = payload
        self.identity: TokenClaims | None = connection.auth.identity

    @property
    def peer(self) -> str:
        return self._connection.peer

    @property
    def connection(self) -> ServerConnection:
        return self._connection

    @property
    def answered(self) -> bool:
        return self._answered

    def reserve_reply(self, size: int) -> None:
        """Reserve `size` bytes for the reply until it has been sent, or raise Overloaded.

        A client can request a large reply with a few bytes and leave it unread, so call this before reading any data.
        """
        server = self._connection.server
        if not server.replies.try_reserve(self._connection, size):
            server.refused += 1
            raise Overloaded(
                "the server is overloaded: too many replies to earlier reads are pending", todo="Retry in a moment"
            )
        self._reply_size += size

    def reply(self, meta: Buffer = b"", payload: Buffer = b"", *, flush: bool = False) -> None:
        """Answer the request.

        With `flush`, the reply does not wait for the end of this iteration of the event loop. It is written at once,
        or together with the replies to the other requests that have arrived in the same read, or that are completed
        between `Server.gather_replies` and `Server.flush_replies`.
        """
        if self._answered:
            raise Internal(f"request {self._id} of type {self.type} answered twice")
        self._answered = True
        if self._oneway:
            return
        connection = self._connection
        if self._reply_size:
            connection.server.replies.mark_answered(connection, self._reply_size)
        if self._counted:
            connection.server.release(len(self.payload))
        if connection.transport is not None:
            if flush and connection.is_receiving:
                connection.flush_after_frames = True
                flush = False
            elif flush and connection.server.defer_flush(connection):
                flush = False
            try:
                connection.send(self.type, REPLY, 0, self._id, meta, payload, flush)
            except InvalidArgument as error:
                connection.refuse(self.type, self._id, Internal(f"the reply is too large: {error.what}"))

    def flush(self) -> None:
        """Write the reply to the socket now, instead of at the end of this iteration of the event loop."""
        self._connection.flush()

    def fail(self, error: CurveError) -> None:
        if self._answered:
            raise Internal(f"request {self._id} of type {self.type} answered twice")
        self._answered = True
        if not self._oneway:
            self.stop_counting()
            self._connection.server.replies.mark_answered(self._connection, self._reply_size)
            self._connection.refuse(self.type, self._id, error)

    def stop_counting(self) -> None:
        """Exempt an unanswered long poll from the server's limits on requests in flight. The caller must bound them."""
        if self._counted:
            self._counted = False
            self._connection.server.release(len(self.payload))


Handler = Callable[[Request], None]


@dataclass(slots=True)
class _Route:
    handler: Handler
    scope: str
    count: int = 0


class ServerConnection(ReplyingConnection):
    """One client connection.

    Times are monotonic, and are 0 if the event has not happened.

    Attributes:
        client: The name that the client gave in its HELLO, or "" if it has sent none.
        closing_since: When `close` was called. The transport stays open until its buffer has been sent.
        is_receiving: Whether the frames from one read of the socket are being handled.
        flush_after_frames: Whether a reply must be written as soon as those frames have been handled.
    """

    def __init__(self, server: Server, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(loop)
        self.server = server
        self.limits = server.limits
        self.auth = Authentication(server.verifier, server.clock)
        self.client = ""
        self.peer = ""
        self.opened = 0.0
        self.closing_since = 0.0
        self.is_receiving = self.flush_after_frames = False
        # Whether a request has been admitted but not delivered yet, and the size of its payload. If the connection
        # closes in between, that request's share of the in-flight limits must be given back.
        self._has_undelivered = False
        self._undelivered_bytes = 0
        # For `stalled_seconds`: how many bytes it last saw `received` and `unsent`, and since when neither has changed.
        self._received_at_last_check = 0
        self._unsent_at_last_check = 0
        self._stalled_since = 0.0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.peer = _printable(transport.get_extra_info("peername"))
        self.opened = self.server.clock.monotonic()
        if (sock := transport.get_extra_info("socket")) is not None:
            # The connection may already be closed. A node socket lacks the option, and relies on `stalled_seconds`.
            with suppress(OSError):
                # Let the kernel drop a peer that stops reading replies.
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(self.server.stall_timeout * 1000))
        self.server.connected(self)

    def closed(self, error: Exception | None) -> None:
        self._release_undelivered()
        self.server.disconnected(self)

    def pause_writing(self) -> None:
        # The peer is not reading its replies, so stop reading its requests.
        super().pause_writing()
        if self.transport is not None and not self.transport.is_closing():
            self.transport.pause_reading()

    def resume_writing(self) -> None:
        super().resume_writing()
        if self.transport is not None and not self.transport.is_closing():
            self.transport.resume_reading()

    def may_allocate(self) -> bool:
        """Return whether the peer may send a frame with unusually large meta, which needs extra memory."""
        return self.auth.is_authorized

    def admit(self, kind: int, flags: int, request_id: int, meta_length: int, payload_length: int) -> bool:
        """Check a request's token, type and scope, and the load. Count it as in flight, or send the refusal."""
        server = self.server
        if flags & ~ONEWAY:
            self.fail_protocol(
                InvalidArgument(f"a request with flags {flags:#x}", todo="Upgrade the client"), request_id, kind
            )
            return False
        if kind in _OPEN_TO_ALL:
            return True
        error = self._check_access(kind)
        if flags & ONEWAY:
            # Drop other types that are flagged as one-way, because they would bypass the in-flight limits.
            return error is None and kind in ONE_WAY
        if error is None:
            error = self._check_call(kind, payload_length)
        if error is not None:
            self.refuse(kind, request_id, error)
            return False
        server.inflight += 1
        server.inflight_bytes += payload_length
        self._has_undelivered = True
        self._undelivered_bytes = payload_length
        return True

    def _check_access(self, kind: int) -> CurveError | None:
        """Return why this connection may not send messages of this type, or None if it may."""
        auth = self.auth
        if not auth.is_authorized and not auth.try_reverify():
            return auth.refusal()
        route = self.server.routes.get(kind)
        if route is None:
            if self.server.not_ready:
                return Unavailable(self.server.not_ready, todo="Retry, or use another replica")
            return Unimplemented(
                f"message type {kind} is not known here", todo="Use another daemon, or upgrade this one"
            )
        identity = auth.identity
        if identity is None or route.scope == identity.kind or route.scope == ANY or identity.cluster:
            return None
        return PermissionDenied(
            f"message type {kind} needs a {route.scope} token, but a {identity.kind} token was presented",
            todo="Only daemons of the cluster may send it" if route.scope == CLUSTER_SCOPE else "",
        )

    def _check_call(self, kind: int, payload_length: int) -> CurveError | None:
        """Return why a request that expects a reply cannot be served now, or None if it can."""
        if kind in ONE_WAY:
            return InvalidArgument(f"message type {kind} is one-way", todo="Post it instead of calling")
        server = self.server
        # An idle server admits a request of any size, which could otherwise never run.
        fits = server.inflight_bytes + payload_length <= server.max_inflight_bytes or server.inflight == 0
        if fits and server.inflight < server.max_inflight:
            return None
        server.refused += 1
        return Overloaded(
            f"the server is overloaded: {server.inflight} requests with {server.inflight_bytes} bytes in flight",
            todo="Retry in a moment",
        )

    def deliver(self, kind: int, flags: int, status: int, request_id: int, meta: Buffer, payload: memoryview) -> None:
        oneway = flags & ONEWAY
        # From here on, the Request gives back its share of the in-flight limits.
        self._has_undelivered = False
        if kind == _HELLO:
            self._hello(request_id, meta)
            return
        if kind == _PING:
            self.send(_PING, REPLY, 0, request_id, b"", b"")
            return
        request = Request(self, request_id, kind, meta, payload, oneway)
        try:
            route = self.server.routes[kind]
            route.count += 1
            route.handler(request)
        except CurveError as error:
            if not request.answered:
                request.fail(error)
        except STRUCTURE_ERRORS as error:
            if not request.answered:
                request.fail(InvalidArgument(f"malformed meta of message type {kind}: {error}"))
        except Exception as error:
            log.exception("a data-plane request handler raised an unexpected exception", type=kind, peer=self.peer)
            if not request.answered:
                request.fail(Internal(f"{type(error).__name__}: {error}", todo="See this daemon's log"))

    def buffer_updated(self, nbytes: int) -> None:
        self.auth.revoke_if_expired()
        server = self.server
        # The server's flag tells handlers that `after_frames` will follow. This connection's flag tells `Request.reply`
        # that it can leave the flush to this method.
        server.receiving = self.is_receiving = True
        try:
            super().buffer_updated(nbytes)
        finally:
            server.receiving = self.is_receiving = False
        if self.flush_after_frames:
            self.flush_after_frames = False
            self.flush()
        if server.after_frames is not None:
            server.after_frames()

    def refuse(self, kind: int, request_id: int, error: CurveError) -> None:
        if self.transport is not None:
            self.send(kind, REPLY, status_of(error), request_id, encode_error(error), b"")

    def on_violation(self, error: CurveError, request_id: int, kind: int) -> None:
        self.server.log_peer_error("protocol violation", self, error)
        self.server.violations += 1
        self.refuse(kind, request_id, error)
        self.close()

    def close(self) -> None:
        self.broken = True
        self._release_undelivered()
        if self.transport is not None:
            self.flush()
            self.closing_since = self.closing_since or self.server.clock.monotonic()
            self.transport.close()

    def _hello(self, request_id: int, meta: Buffer) -> None:
        try:
            hello = _decode_hello(decrypt_hello(self.transport, meta))
        except msgspec.DecodeError, ValueError:
            self.refuse(_HELLO, request_id, InvalidArgument("malformed HELLO", todo="Upgrade the client"))
            self.close()
            return
        self.client = hello.client[:256]
        error = self.auth.present(bytes(hello.token))
        if error is not None:
            self.server.log_peer_error("token refused", self, error)
            self.refuse(_HELLO, request_id, error)
            return
        self.send(_HELLO, REPLY, 0, request_id, b"", b"")

    def close_if_token_invalid(self) -> None:
        """Verify an accepted token again, and close the connection if it would now be refused."""
        error = self.auth.revoke_if_invalid()
        if error is not None:
            self.server.log_peer_error("closing a connection whose token is no longer valid", self, error)
            self.close()

    @property
    def has_partial_request(self) -> bool:
        """Whether a request counts toward the in-flight limits, but its payload has not fully arrived."""
        return self._has_undelivered

    def stalled_seconds(self, now: float) -> float:
        """Return how long the peer has been stuck in a frame or not reading replies, as sampled at each call."""
        unsent = self.unsent
        has_progressed = self.received != self._received_at_last_check or unsent != self._unsent_at_last_check
        if (self.is_mid_frame() or unsent > 0) and not has_progressed:
            self._stalled_since = self._stalled_since or now
            return now - self._stalled_since
        self._received_at_last_check = self.received
        self._unsent_at_last_check = unsent
        self._stalled_since = 0.0
        return 0.0

    def _release_undelivered(self) -> None:
        if self._has_undelivered:
            self.server.release(self._undelivered_bytes)
            self._has_undelivered = False


_decode_hello: Final = msgspec.msgpack.Decoder(Hello).decode
STRUCTURE_ERRORS: tuple[type[Exception], ...] = (msgspec.MsgspecError, struct.error)
"""The errors that a handler raises when it decodes malformed meta, which is the client's fault."""


class Server:
    """A data-plane server. Timeouts are in seconds.

    If `verifier` is None, no token is required, which suits tests and private networks.

    Args:
        max_inflight: The limit on the number of unanswered requests on all connections.
        max_inflight_bytes: The limit on the total size of their payloads.
        hello_timeout: How long a new connection may stay open without a HELLO.
        refused_timeout: How long a connection may stay open with a rejected or expired token.
        stall_timeout: How long a peer may pause in the middle of a large frame, or leave its replies unread.
    """

    def __init__(
        self,
        *,
        verifier: TokenVerifier | None,
        tls: TlsFiles | None = None,
        max_inflight: int = 1024,
        max_inflight_bytes: int = 256 * MiB,
        max_connections: int = 4096,
        hello_timeout: float = 10.0,
        refused_timeout: float = 60.0,
        stall_timeout: float = 60.0,
    ) -> None:
        self.verifier = verifier
        self.clock = verifier.clock if verifier is not None else SystemClock()
        self.max_inflight = max_inflight
        self.max_inflight_bytes = max_inflight_bytes
        self.inflight = 0
        self.inflight_bytes = 0
        self.refused = 0
        self.violations = 0
        self.routes: dict[int, _Route] = {}
        self.not_ready = ""
        """Why the server is still starting, or an empty string once all request handlers are registered.

        Until then, requests without a handler fail with a retryable error that has this text.
        """
        self.limits: dict[int, tuple[int, int]] = dict(KNOWN_LIMITS)
        """The maximum sizes of the meta and of the payload in bytes, by message type."""
        self.receiving = False
        """Whether the server is in the middle of handling the frames from one read of a socket."""
        self.after_frames: Callable[[], None] | None = None
        """Called after all frames from one read of a socket have been handled, so that their work can be batched."""
        self._is_gathering = False
        # The connections with replies that wait for `flush_replies`, as an ordered set.
        self._gathered: dict[ServerConnection, None] = {}
        self._logged = 0.0
        self._unlogged = 0
        self._tls = tls
        self._checked_keyring_version = 0
        self._refused_at_last_sweep = 0
        self._max_connections = max_connections
        self._hello_timeout = hello_timeout
        self._refused_timeout = refused_timeout
        self.stall_timeout = stall_timeout
        # This is an ordered set, with the oldest connection first.
        self._connections: dict[ServerConnection, None] = {}
        self.replies = ReplyLimits(self._connections)
        self._server: asyncio.AbstractServer | None = None
        self._handshakes: Listener | None = None
        self._node_socket: NodeSocketListener | None = None
        self._sweeper: asyncio.TimerHandle | None = None

    def requests(self) -> dict[int, int]:
        """Return the number of requests handled so far, by message type."""
        return {kind: route.count for kind, route in self.routes.items()}

    @property
    def connections(self) -> int:
        return len(self._connections)

    def handle(self, type: int, handler: Handler, *, scope: str) -> None:
        """Register the handler for a message type.

        Args:
            scope: The token that is required. "cluster" needs a cluster token, and "any" accepts every valid token. A
                kind such as "volume" needs a token of that kind or a cluster token; the handler must then call
                `request.identity.check` for the specific object.
        """
        if type in (_HELLO, _PING):
            raise InvalidArgument(
                "cannot register a handler for HELLO or PING: the server handles these message types internally"
            )
        self.routes[int(type)] = _Route(handler, scope)
        self.limits[int(type)] = limits(type)

    async def start(self, host: str, port: int) -> int:
        """Start listening and return the bound port. Raises Unavailable if the address cannot be used."""
        loop = asyncio.get_running_loop()
        contexts = TlsContexts(self._tls, "server") if self._tls else None
        factory = partial(ServerConnection, self, loop)
        try:
            if contexts is not None:
                self._handshakes = Listener(partial(tls_transport.accept, factory, contexts), _MAX_HANDSHAKES)
                bound = self._handshakes.start(host, port)
            else:
                # This is typed as Any because uvloop's `sockets` is not the tuple that the standard library declares.
                listening: Any = await loop.create_server(factory, backlog=512, **listen_arguments(host, port))
                self._server = listening
                bound = int(listening.sockets[0].getsockname()[1])
        except OSError as error:
            raise Unavailable(
                f"cannot listen for data-plane requests: {error.strerror or error}",
                where=join_address(host, port),
                todo="Choose another `listen` address",
            ) from error
        self._sweeper = loop.call_later(_SWEEP_INTERVAL, self._sweep)
        metrics.collector.add(self)
        return bound

    def listen_within_node(self, directory: Path, address: str) -> None:
        """Also listen on the node socket for the advertised `address`, if that is possible. See `node_sockets`."""
        if self._tls is not None:
            factory = partial(ServerConnection, self, asyncio.get_running_loop())
            self._node_socket = NodeSocketListener(factory, self._tls)
            self._node_socket.start(directory, address)

    async def stop(self) -> None:
        """Stop listening and close all connections. Requests that have no reply yet are dropped."""
        metrics.collector.remove(self)
        if self._sweeper is not None:
            self._sweeper.cancel()
            self._sweeper = None
        if self._node_socket is not None:
            await self._node_socket.stop()
        if self._handshakes is not None:
            await self._handshakes.stop()
            self._handshakes = None
        if self._server is not None:
            self._server.close()
        for connection in list(self._connections):
            connection.close()
            if connection.transport is not None:
                connection.transport.abort()
        if self._server is not None:
            await self._server.wait_closed()
            self._server = None

    def gather_replies(self) -> None:
        """Delay replies with `flush=True` until `flush_replies`, so that those to one client share a system call."""
        self._is_gathering = True

    def defer_flush(self, connection: ServerConnection) -> bool:
        """Return whether replies are being gathered. If so, `flush_replies` will flush the connection."""
        if self._is_gathering:
            self._gathered[connection] = None
        return self._is_gathering

    def flush_replies(self) -> None:
        """Write the gathered replies, and stop gathering."""
        self._is_gathering = False
        if self._gathered:
            connections = self._gathered
            self._gathered = {}
            for connection in connections:
                connection.flush()

    def release(self, payload_length: int) -> None:
        """Stop counting a request toward the in-flight limits."""
        self.inflight -= 1
        self.inflight_bytes -= payload_length

    def connected(self, connection: ServerConnection) -> None:
        self._connections[connection] = None
        if len(self._connections) > self._max_connections:
            for other in self._connections:
                if not other.auth.is_authorized and other is not connection and other.transport is not None:
                    # Evict an unauthenticated connection, so that it cannot keep out a legitimate client.
                    other.transport.abort()
                    return
            connection.refuse(_HELLO, 0, Overloaded("too many connections", todo="Close unused clients"))
            connection.close()

    def log_peer_error(self, event: str, connection: ServerConnection, error: CurveError) -> None:
        """Log a peer's error, at most once per second so that peers cannot flood the log."""
        now = self.clock.monotonic()
        self._unlogged += 1
        if now - self._logged >= 1.0:
            log.warning(event, peer=connection.peer, client=connection.client, error=str(error), count=self._unlogged)
            self._logged = now
            self._unlogged = 0

    def disconnected(self, connection: ServerConnection) -> None:
        self._connections.pop(connection, None)

    def _close_invalid_tokens(self, verifier: TokenVerifier) -> None:
        """Close connections whose token has lost its key, or would last too long because the clock was set back."""
        verifier.keyring.refresh(force=True)
        has_keyring_changed = verifier.keyring.version != self._checked_keyring_version
        self._checked_keyring_version = verifier.keyring.version
        latest_expiry = self.clock.wall() + MAX_REMAINING_SECONDS
        for connection in list(self._connections):
            if connection.auth.is_authorized and (has_keyring_changed or connection.auth.expires > latest_expiry):
                connection.close_if_token_invalid()

    def _sweep(self) -> None:
        if self.verifier is not None:
            self._close_invalid_tokens(self.verifier)
        now = self.clock.monotonic()
        is_overloaded = self.refused > self._refused_at_last_sweep
        self._refused_at_last_sweep = self.refused
        for connection in list(self._connections):
            is_in_the_way = is_overloaded and connection.has_partial_request
            self._close_if_timed_out(
                connection, now, _OVERLOADED_STALL_SECONDS if is_in_the_way else self.stall_timeout
            )
        self._sweeper = asyncio.get_running_loop().call_later(_SWEEP_INTERVAL, self._sweep)

    def _close_if_timed_out(self, connection: ServerConnection, now: float, stall_timeout: float) -> None:
        """Close a connection that hangs while closing, sends no HELLO, keeps a rejected token, or stalls."""
        if connection.transport is None:
            return
        auth = connection.auth
        lacks_hello = not auth.is_authorized and not connection.client
        if connection.closing_since:
            if now - connection.closing_since > _CLOSE_TIMEOUT_SECONDS:
                connection.transport.abort()
        elif lacks_hello and now - connection.opened > self._hello_timeout:
            connection.refuse(
                _HELLO, 0, Unauthenticated("the client did not send HELLO in time", todo="Present a token")
            )
            connection.close()
        elif auth.refused_at and now - auth.refused_at > self._refused_timeout:
            # A client that has a valid token will reconnect.
            connection.close()
        elif connection.stalled_seconds(now) > stall_timeout:
            connection.close()
