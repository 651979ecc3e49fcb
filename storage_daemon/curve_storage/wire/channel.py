"""The client side of the data plane: channels that connect on demand, reconnect, and enforce call deadlines.

When a connection breaks, its calls in flight fail and their outcome is unknown. While a channel is backing off from an
unreachable address, new calls fail immediately. The caller decides whether and where to retry.

The *data plane* is the binary protocol of the storage daemons. A request has a type, encoded parameters (its *meta*)
and a payload. Many calls share one connection, and replies are matched by request ID. A HELLO message presents the
client's token at the start of a connection, and again whenever the token changes.

A call is in `Channel.pending` until it has a result. While there is no connection, its request is also in `_waiting`.
Cancelling a call does not remove it at once: its reply, or the next run of the timer (`_sweep`), does.
"""

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import msgspec

from curve_storage.aio.backoff import Backoff
from curve_storage.errors import CurveError, DeadlineExceeded, InvalidArgument, Overloaded, Unavailable
from curve_storage.startup.config import TlsFiles
from curve_storage.telemetry import logs
from curve_storage.units import MiB
from curve_storage.wire import tls_transport
from curve_storage.wire.cleartext import encrypt_hello
from curve_storage.wire.connection import FrameConnection
from curve_storage.wire.frame import ONEWAY, Buffer
from curve_storage.wire.messages import MessageType
from curve_storage.wire.node_sockets import NodeSocketConnector
from curve_storage.wire.status import decode_error
from curve_storage.wire.tls import TlsContexts

_HELLO: Final = int(MessageType.HELLO)
_CONNECT_TIMEOUT: Final = 3.0
_MIN_BACKOFF_SECONDS: Final = 0.02
_MAX_BACKOFF_SECONDS: Final = 0.5
# The bytes of unsent requests above which new calls fail with Overloaded.
_MAX_QUEUED: Final = 64 * MiB

log: Final = logs.get("wire.channel")
_encode: Final = msgspec.msgpack.Encoder().encode


class Reply:
    """A successful reply. `payload` stays valid for as long as it is referenced."""

    __slots__ = ("meta", "payload")

    def __init__(self, meta: Buffer, payload: memoryview) -> None:
        self.meta = meta
        self.payload = payload


class ReplyCallback:
    """Receives a call's outcome like a future, but runs `on_complete(reply, error)` immediately instead of later.

    This saves an iteration of the event loop. The callback runs exactly once, when the reply arrives or the call fails,
    which may be before the call returns.
    """

    __slots__ = ("_done", "_on_complete")

    def __init__(self, on_complete: Callable[[Reply | None, BaseException | None], None]) -> None:
        self._on_complete = on_complete
        self._done = False

    def done(self) -> bool:
        return self._done

    def set_result(self, reply: Reply) -> None:
        self._complete(reply, None)

    def set_exception(self, error: BaseException) -> None:
        self._complete(None, error)

    def _complete(self, reply: Reply | None, error: BaseException | None) -> None:
        self._done = True
        # Drop the callback to break the reference cycle, since it usually refers back to this object.
        on_complete = self._on_complete
        self._on_complete = _noop_callback
        try:
            on_complete(reply, error)
        # A failing callback must not close the connection, which other calls share.
        except Exception:
            log.exception("the completion callback of a data-plane call raised an exception")


def _noop_callback(reply: Reply | None, error: BaseException | None) -> None:
    """Do nothing. This replaces a callback that has already run."""


Outcome = asyncio.Future[Reply] | ReplyCallback
_Pending = tuple[Outcome, float]
"""A call that awaits its reply: where to deliver the result, and the deadline on the event loop's clock."""


class _Link(FrameConnection):
    """One established connection of a channel."""

    def __init__(self, channel: Channel, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(loop)
        self._channel = channel
        # Why the connection is being closed, if the server has given a reason or has broken the protocol.
        self.error: CurveError | None = None

    def admit(self, kind: int, flags: int, request_id: int, meta_length: int, payload_length: int) -> bool:
        return True

    def deliver(self, kind: int, flags: int, status: int, request_id: int, meta: Buffer, payload: memoryview) -> None:
        call = self._channel.pending.pop(request_id, None)
        if call is None:
            # Request ID 0 carries an error about the connection itself, which the server is about to close.
            if request_id == 0 and status:
                self.error = decode_error(status, meta)
            # The call has timed out or been cancelled, or this is the reply to a HELLO.
            return
        future = call[0]
        if future.done():
            return
        if status:
            future.set_exception(decode_error(status, meta))
        else:
            future.set_result(Reply(meta, payload))

    def on_violation(self, error: CurveError, request_id: int, kind: int) -> None:
        log.warning("protocol violation by the server", address=self._channel.address, error=str(error))
        self.error = error if error.retryable else Unavailable(f"the server broke the protocol: {error.what}")
        if self.transport is not None:
            self.transport.abort()

    def closed(self, error: Exception | None) -> None:
        self._channel.on_connection_lost(self, error)


class Channel:
    """Sends calls to one address over one connection. Obtain channels from a `ChannelPool`.

    It connects on demand, queues calls meanwhile, and times them out. Calls report errors through their future instead
    of raising them.
    """

    def __init__(
        self,
        address: str,
        token: Callable[[], bytes] | None,
        client: str,
        tls: TlsContexts | None,
        loop: asyncio.AbstractEventLoop,
        node_sockets: NodeSocketConnector | None = None,
    ) -> None:
        self.address = address
        self.pending: dict[int, _Pending] = {}
        self._token = token
        self._client = client
        self._tls = tls
        self._node_sockets = node_sockets
        self._loop = loop
        self._link: _Link | None = None
        self._last_request_id = 0
        self._sent_token: bytes | None = None
        self._connecting: asyncio.Task[None] | None = None
        # The type, meta and payload of the requests that have not been sent yet, by request ID.
        self._waiting: dict[int, tuple[int, Buffer, Buffer | Sequence[Buffer]]] = {}
        self._waiting_bytes = 0
        self._backoff = Backoff(_MIN_BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS)
        # Until this time, calls fail with `_last_error` instead of starting another attempt to connect.
        self._not_before = 0.0
        self._last_error: CurveError | None = None
        self._sweep_at = float("inf")
        self._sweeper: asyncio.TimerHandle | None = None
        self._closed = False

    @property
    def connected(self) -> bool:
        return self._link is not None

    def call(
        self, type: int, meta: Buffer, payload: Buffer | Sequence[Buffer] = b"", *, timeout: float
    ) -> asyncio.Future[Reply]:
        """Send a request and return a future for the reply. `timeout` is in seconds.

        The future fails with the peer's CurveError, or with Unavailable, Overloaded or DeadlineExceeded. The buffers
        must have format "B" and must not change until it is done. A request can still be in the send queue after a
        timeout or a cancellation, so requests must be idempotent.
        """
        future: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        self._send(type, meta, payload, timeout, future, flush=False)
        return future

    def begin(
        self,
        type: int,
        meta: Buffer,
        payload: Buffer | Sequence[Buffer],
        *,
        timeout: float,
        outcome: Outcome,
        flush: bool = True,
    ) -> None:
        """Send a request like `call`, but deliver the result to `outcome`. With `flush`, write it to the socket now."""
        self._send(type, meta, payload, timeout, outcome, flush)

    def _send(
        self, kind: int, meta: Buffer, payload: Buffer | Sequence[Buffer], timeout: float, future: Outcome, flush: bool
    ) -> None:
        """Write a request to the connection, or queue it until there is one, and start its timeout."""
        loop = self._loop
        self._last_request_id = request_id = self._last_request_id + 1
        deadline = loop.time() + timeout
        link = self._link
        if link is not None:
            # `paused` means that the send buffer is above its high-water mark. Only then is it worth measuring.
            if link.paused and self._too_much_queued(link):
                future.set_exception(self._overloaded())
                return
            if self._token is not None:
                token = self._token()
                if token is not self._sent_token and token != self._sent_token:
                    self._hello(link, token)
            try:
                link.send(kind, 0, 0, request_id, meta, payload, flush)
            except InvalidArgument as error:
                future.set_exception(error)
                return
        else:
            rejection = self._begin_connecting()
            size = len(meta) + _size(payload)
            if rejection is None and self._waiting_bytes + size > _MAX_QUEUED:
                rejection = self._overloaded()
            if rejection is not None:
                future.set_exception(rejection)
                return
            self._waiting[request_id] = (kind, meta, payload)
            self._waiting_bytes += size
        self.pending[request_id] = (future, deadline)
        if deadline < self._sweep_at:
            self._arm(deadline)

    def post(self, type: int, meta: Buffer, payload: Buffer | Sequence[Buffer] = b"") -> bool:
        """Send a one-way message now. Returns False if it was dropped because the peer is disconnected or too slow.

        One-way messages arrive in order. Raises InvalidArgument if the message exceeds the size limit of its type.
        """
        link = self._link
        if link is None:
            self._begin_connecting()
            return False
        if link.paused:
            return False
        if self._token is not None:
            token = self._token()
            if token is not self._sent_token and token != self._sent_token:
                self._hello(link, token)
        self._last_request_id += 1
        link.send(type, ONEWAY, 0, self._last_request_id, meta, payload, flush=True)
        return True

    def flush(self) -> None:
        """Write queued frames to the socket now, instead of in the next iteration of the event loop."""
        if self._link is not None:
            self._link.flush()

    async def close(self) -> None:
        self._closed = True
        if self._connecting is not None:
            self._connecting.cancel()
            await asyncio.wait([self._connecting])
        link = self._link
        if link is not None and link.transport is not None:
            link.flush()
            link.transport.close()
            # Give queued one-way messages a moment to be sent, but do not wait for a peer that is not reading.
            for _ in range(20):
                if self._link is None:
                    break
                await asyncio.sleep(0.01)
            if link.transport is not None:
                link.transport.abort()
        self._fail_all(Unavailable("the channel was closed", where=self.address))
        if self._sweeper is not None:
            self._sweeper.cancel()

    # ---- connecting

    def _begin_connecting(self) -> CurveError | None:
        """Start connecting to the server unless already doing so, and return None.

        If the channel is closed or is backing off after a failure, return the error with which to fail calls instead.
        """
        if self._closed:
            return Unavailable("the channel is closed", where=self.address)
        if self._connecting is not None:
            return None
        if self._backoff.attempts and self._loop.time() < self._not_before:
            last = self._last_error
            assert last is not None
            return _copy(last)
        self._connecting = self._loop.create_task(self._connect())
        return None

    async def _connect(self) -> None:
        link = _Link(self, self._loop)
        try:
            if self._node_sockets is None or not await self._node_sockets.try_connect(link, self.address):
                link = _Link(self, self._loop)
                await self._connect_tcp(link)
            token = self._token() if self._token is not None else b""
        except asyncio.CancelledError:
            self._connecting = None
            raise
        except CurveError as error:
            self._attempt_failed(error, link)
        except TimeoutError:
            self._attempt_failed(self._unreachable("the connection attempt timed out"), link)
        # This includes ssl.SSLError.
        except OSError as error:
            reason = getattr(error, "reason", None) or error.strerror or str(error)
            self._attempt_failed(self._unreachable(str(reason)), link)
        except Exception as error:
            log.exception(
                "cannot connect to a data-plane server because of an unexpected exception", address=self.address
            )
            self._attempt_failed(self._unreachable(f"{type(error).__name__}: {error}"), link)
        else:
            self._connecting = None
            self._established(link, token)

    async def _connect_tcp(self, link: _Link) -> None:
        host, port = split_address(self.address)
        async with asyncio.timeout(_CONNECT_TIMEOUT):
            if self._tls is None:
                await self._loop.create_connection(lambda: link, host, port)
            else:
                await tls_transport.connect(link, host, port, self._tls)

    def _established(self, link: _Link, token: bytes) -> None:
        """Authenticate on a new connection, and send the requests that were queued for it."""
        # The connection was lost again before this task ran.
        if link.transport is None:
            self._attempt_failed(link.error or self._unreachable("the connection was closed immediately"), link)
            return
        self._link = link
        self._hello(link, token)
        waiting = self._waiting
        self._waiting = {}
        self._waiting_bytes = 0
        for request_id, (kind, meta, payload) in waiting.items():
            if request_id in self.pending:
                try:
                    link.send(kind, 0, 0, request_id, meta, payload)
                except InvalidArgument as error:
                    future, _deadline = self.pending.pop(request_id)
                    if not future.done():
                        future.set_exception(error)

    def _hello(self, link: _Link, token: bytes) -> None:
        """Present a token. The server handles frames in order, so there is no need to wait for its reply."""
        self._sent_token = token
        self._last_request_id += 1
        meta = encrypt_hello(link.transport, _encode({"token": token, "client": self._client}))
        link.send(_HELLO, 0, 0, self._last_request_id, meta, b"")

    def _attempt_failed(self, error: CurveError, link: _Link) -> None:
        if link.transport is not None:
            link.transport.abort()
        self._connecting = None
        self._back_off(error)
        self._fail_all(error)

    def _back_off(self, error: CurveError) -> None:
        self._not_before = self._loop.time() + self._backoff.next()
        self._last_error = error

    def on_connection_lost(self, link: _Link, error: Exception | None) -> None:
        # This connection was never established, and `_connect` reports its failure.
        if link is not self._link:
            return
        self._link = None
        self._sent_token = None
        if link.error is not None:
            # The server gave a reason for closing, or the stream was invalid. Back off before reconnecting.
            self._back_off(link.error)
            reason: CurveError = link.error
        else:
            # A connection that had been working is re-established without delay.
            if link.received:
                self._backoff.reset()
            reason = Unavailable(
                f"connection lost{f': {error}' if error else ''}", where=self.address, todo="Retry the request"
            )
        self._fail_all(reason)

    # ---- failing calls

    def _fail_all(self, error: CurveError) -> None:
        pending = self.pending
        self.pending = {}
        self._waiting = {}
        self._waiting_bytes = 0
        for future, _deadline in pending.values():
            if not future.done():
                future.set_exception(_copy(error))

    def _arm(self, at: float) -> None:
        """Move the channel's only timer to the time `at`."""
        if self._sweeper is not None:
            self._sweeper.cancel()
        self._sweep_at = at
        self._sweeper = self._loop.call_at(at, self._sweep)

    def _sweep(self) -> None:
        """Fail the calls whose deadline has passed. A single timer serves all calls, which avoids one per call."""
        # The margin covers a timer that fires slightly before its time.
        now = self._loop.time() + 0.001
        nearest = float("inf")
        late: list[int] = []
        for request_id, (future, deadline) in self.pending.items():
            if future.done() or deadline <= now:
                late.append(request_id)
            elif deadline < nearest:
                nearest = deadline
        self._sweeper = None
        self._sweep_at = float("inf")
        for request_id in late:
            future, _deadline = self.pending.pop(request_id)
            queued = self._waiting.pop(request_id, None)
            if queued is not None:
                _kind, meta, payload = queued
                self._waiting_bytes -= len(meta) + _size(payload)
            if not future.done():
                future.set_exception(
                    DeadlineExceeded(
                        "the request timed out without a reply",
                        where=self.address,
                        todo="Retry, or use another replica",
                    )
                )
        if nearest < self._sweep_at:
            self._arm(nearest)

    def _too_much_queued(self, link: _Link) -> bool:
        return link.transport is not None and link.transport.get_write_buffer_size() > _MAX_QUEUED

    def _overloaded(self) -> CurveError:
        return Overloaded(
            f"the send queue is full: more than {_MAX_QUEUED // MiB} MiB are waiting",
            where=self.address,
            todo="Retry in a moment",
        )

    def _unreachable(self, reason: str) -> CurveError:
        return Unavailable(
            f"cannot connect: {reason}",
            where=self.address,
            todo="Check that the daemon at this address is running and reachable",
        )


class ChannelPool:
    """Creates and caches one channel per address.

    Args:
        token: Returns the capability token. It is called before every request, so it must be cheap and should return
            the same object until the token changes.
        client: The name of this client in the server's log.
        socket_directory: Where to look for the `node_sockets` of the servers. They are used only with `tls`.
    """

    def __init__(
        self,
        *,
        token: Callable[[], bytes] | None,
        client: str,
        tls: TlsFiles | None = None,
        socket_directory: Path | None = None,
    ) -> None:
        self._node_sockets = NodeSocketConnector(socket_directory, tls) if socket_directory and tls else None
        self._token = token
        self._client = client
        self._tls = TlsContexts(tls, "client") if tls is not None else None
        self._channels: dict[str, Channel] = {}

    def channel(self, address: str) -> Channel:
        """Return the channel to host:port. Must be called on the running event loop."""
        existing = self._channels.get(address)
        if existing is None:
            loop = asyncio.get_running_loop()
            existing = Channel(address, self._token, self._client, self._tls, loop, self._node_sockets)
            self._channels[address] = existing
        return existing

    async def drop(self, address: str, only: Channel | None = None) -> None:
        """Close the channel to an address. If `only` is given, do so only if that is still the current channel."""
        if only is not None and self._channels.get(address) is not only:
            return
        channel = self._channels.pop(address, None)
        if channel is not None:
            await channel.close()

    async def close(self) -> None:
        channels = self._channels
        self._channels = {}
        for channel in channels.values():
            await channel.close()


def split_address(address: str) -> tuple[str, int]:
    """Split "host:port" or "[IPv6]:port" into host and port. Raises InvalidArgument."""
    host, colon, port = address.rpartition(":")
    if not colon or not port.isdigit() or not 0 <= int(port) < 65536 or not host:
        raise InvalidArgument(f"{address!r} is not an address of the form host:port", todo="Use host:port")
    return host.removeprefix("[").removesuffix("]"), int(port)


def _size(payload: Buffer | Sequence[Buffer]) -> int:
    return len(payload) if isinstance(payload, (bytes, bytearray, memoryview)) else sum(map(len, payload))


def _copy(error: CurveError) -> CurveError:
    """Return a copy of the error for one future, because a shared instance would accumulate all tracebacks."""
    return type(error)(error.what, where=error.where, todo=error.todo)
