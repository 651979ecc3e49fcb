"""Time out uploads that make no progress, using the kernel's TCP counters.

The S3 library reports neither the progress of an upload nor the socket that carries it. This module therefore reads
`TCP_INFO` of the process's sockets, and considers every connection that could be carrying the upload. One that in fact
carries another request can postpone the timeout, but only until that request has been answered. The requests themselves
are not touched, so the method works with any credentials, encryption settings, proxy and CA.
"""

import asyncio
import math
import os
import socket
import struct
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Final

_TCP_INFO: Final = struct.Struct(
    "=B"  # tcpi_state
    "23xI"  # tcpi_unacked
    "24xI"  # tcpi_last_data_recv
    "64xQ"  # tcpi_bytes_acked
    "Q"  # tcpi_bytes_received
    "8xI"  # tcpi_notsent_bytes
)
"""The fields that are read from Linux's `struct tcp_info`. "23x" skips 23 bytes of other fields."""
_TCP_SYN_SENT: Final = 2
_CHECKS_PER_TIMEOUT: Final = 30
_MAX_CHECK_INTERVAL_SECONDS: Final = 1.0


@dataclass(slots=True)
class Connection:
    """One sample of a TCP connection. Times are in seconds on the event loop's clock.

    Attributes:
        acknowledged: The number of bytes that the peer has acknowledged.
        received: The number of bytes that the peer has sent.
        has_backlog: Whether the send queue holds bytes that the peer has not acknowledged.
        received_at: When the peer last sent data, or else when the connection was established.
        moved_at: When the backlog of a request that is still unanswered was last seen to move.
    """

    acknowledged: int
    received: int
    has_backlog: bool
    received_at: float
    moved_at: float = -math.inf

    def follow(self, previous: Connection, now: float) -> None:
        """Set `moved_at`, the time of the upload's last progress, by comparing with the previous sample."""
        # If the peer has sent data, the request counts as answered. `moved_at` then keeps its default, so that the
        # progress of a finished request does not postpone the timeout of another.
        if self.received == previous.received:
            moved = previous.has_backlog and self.acknowledged > previous.acknowledged
            self.moved_at = now if moved else previous.moved_at


def _read_connection(descriptor: int, now: float) -> Connection:
    """Sample a socket that other code owns. Raises OSError unless it is a TCP socket."""
    # Do not duplicate the descriptor. Its number may have been reused for a file, and closing the duplicate would
    # release the process's locks on that file. SOCK_NONBLOCK keeps Python from changing the socket's blocking mode.
    borrowed = socket.socket(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK, 0, descriptor)
    try:
        info = borrowed.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
    finally:
        borrowed.detach()
    state, in_flight, silent_ms, acknowledged, received, unsent = _TCP_INFO.unpack(info.ljust(_TCP_INFO.size, b"\0"))
    # An unanswered SYN counts as in flight. An attempt to reach any dead server would then look like a stalled upload.
    has_backlog = state != _TCP_SYN_SENT and bool(in_flight or unsent)
    return Connection(acknowledged, received, has_backlog, now - silent_ms / 1000)


def _read_connections(now: float) -> dict[str, Connection]:
    """Sample all TCP connections of this process. The keys identify the sockets."""
    connections = {}
    for descriptor in os.listdir("/proc/self/fd"):
        with suppress(OSError):  # The descriptor has been closed, or belongs to another kind of socket.
            if (name := os.readlink(f"/proc/self/fd/{descriptor}")).startswith("socket:"):
                connections[name] = _read_connection(int(descriptor), now)
    return connections


def _may_carry_upload(connection: Connection, start: float, timeout: float) -> bool:
    """Return whether a connection could be the one on which an upload that began at `start` is still unanswered.

    On that connection, the server has sent nothing since an earlier reply or the TLS handshake. The upload may have had
    to open the connection first, so the handshake is allowed to end up to one `timeout` after `start`.
    """
    return connection.received_at <= start + timeout


def upload_deadline(connections: Iterable[Connection], start: float, timeout: float, reply_timeout: float) -> float:
    """Return when an upload that began at `start` times out unless it makes further progress.

    `timeout` applies while any candidate connection has bytes left to send, and `reply_timeout` once none has.
    For example, with a `start` of 0, a `timeout` of 30, a `reply_timeout` of 120 and one connection:

        Server last sent data   Backlog last moved   Bytes left   Deadline
        at 0                    at 50                yes          50 + 30
        at 0                    at 50                no           50 + 120
        at 31                   at 50                yes          0 + 120, because this is another request
    """
    candidates = [each for each in connections if _may_carry_upload(each, start, timeout)]
    last_progress = max([start, *(each.moved_at for each in candidates)])
    return last_progress + (timeout if any(each.has_backlog for each in candidates) else reply_timeout)


class UploadMonitor:
    """Enforces the timeouts of concurrent uploads. It samples the connections only while an upload is slow."""

    def __init__(self) -> None:
        self._connections: dict[str, Connection] = {}
        self._sampled_at = -math.inf

    @asynccontextmanager
    async def watch(self, timeout: float, reply_timeout: float) -> AsyncIterator[None]:
        """Cancel the upload in the `async with` block and raise TimeoutError if it stops making progress.

        Args:
            timeout: The seconds for which the peer may acknowledge nothing while there are bytes left to send.
            reply_timeout: The seconds for which the reply may be outstanding when there is nothing left to send.
        """
        loop = asyncio.get_running_loop()
        interval = min(timeout / _CHECKS_PER_TIMEOUT, _MAX_CHECK_INTERVAL_SECONDS)
        start = loop.time() + interval  # Progress before the first sample is not visible.
        timer: asyncio.TimerHandle

        def check(was_overdue: bool) -> None:
            nonlocal timer
            now = loop.time()
            overdue = now >= upload_deadline(self._sample(now, interval / 2), start, timeout, reply_timeout)
            # Wait for a second check, because a connection stops counting when its reply arrives, which is shortly
            # before the library returns.
            if overdue and was_overdue:
                limit.reschedule(now)
            else:
                timer = loop.call_later(interval, check, overdue)

        async with asyncio.timeout(None) as limit:
            timer = loop.call_later(interval, check, False)
            try:
                yield
            finally:
                timer.cancel()

    def _sample(self, now: float, max_age: float) -> Iterable[Connection]:
        if now - self._sampled_at >= max_age:
            # If the descriptors cannot be listed, no progress is seen, and the timeout limits the whole upload.
            with suppress(OSError):
                previous = self._connections
                self._connections = _read_connections(now)
                for name in previous.keys() & self._connections.keys():
                    self._connections[name].follow(previous[name], now)
            self._sampled_at = now
        return self._connections.values()
