"""Limit the memory that replies occupy on a server, because a client can request large ones and leave them unread.

A handler reserves the size of its reply before it reads the data. From then on those bytes are *pending*: first
*preparing*, until the request is answered, and then *unsent*, until the socket has taken them.

Whether a reservation is granted depends on how much its connection would then have pending:

    Connection      Granted while the server's total stays within
    up to 8 MiB     512 MiB. To make room, connections with more unsent data than this one are closed.
    up to 64 MiB    128 MiB, which leaves the rest to the connections of the first row.
    more            Never.

The transport does not report when it has sent data, and asking it for every reply would be slow. So only an upper
bound on the unsent bytes is kept, which grows with each reply, and is *measured* when it would exceed a limit. For
example, after eight replies of 1 MiB the bound is 8 MiB. The ninth reservation measures, and finds 0 if the client has
read them all.
"""

import asyncio
from collections.abc import Iterable
from typing import Final

from curve_storage.units import MiB
from curve_storage.wire.connection import FrameConnection

GUARANTEED_REPLY_BYTES = 8 * MiB
"""The pending replies that every connection may have, so that slow readers cannot starve other clients."""
_MAX_REPLY_BYTES_PER_CONNECTION: Final = 64 * MiB
MAX_REPLY_BYTES = 128 * MiB
"""The total size of pending replies above which each connection gets only GUARANTEED_REPLY_BYTES."""
_HARD_MAX_REPLY_BYTES: Final = 512 * MiB
"""The total size of pending replies at which the server closes connections that have unread replies."""


class ReplyingConnection(FrameConnection):
    """A connection that counts the bytes of its pending replies."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(loop)
        self.preparing_bytes = 0
        self.unsent_bound = 0

    @property
    def pending_bound(self) -> int:
        return self.preparing_bytes + self.unsent_bound

    @property
    def unsent(self) -> int:
        """The bytes of flushed replies that are buffered because the peer has not read them yet."""
        return 0 if self.transport is None else self.transport.get_write_buffer_size()

    def measure_unsent(self) -> int:
        """Make `unsent_bound` exact, and return it. This passes the queued replies to the transport."""
        if self.unsent_bound:
            self.flush()
            self.unsent_bound = self.unsent
        return self.unsent_bound


class ReplyLimits:
    """Counts the pending replies of a whole server, and grants reservations.

    Args:
        connections: A live view of the server's open connections.
    """

    def __init__(self, connections: Iterable[ReplyingConnection]) -> None:
        self._connections = connections
        # This includes the unanswered requests of connections that have been closed.
        self._preparing_bytes = 0
        self._unsent_bound = 0

    @property
    def _pending_bound(self) -> int:
        return self._preparing_bytes + self._unsent_bound

    def try_reserve(self, connection: ReplyingConnection, size: int) -> bool:
        """Reserve `size` bytes for a reply, and return whether that was granted. This may close other connections."""
        if _is_within_guarantee(connection, size):
            max_already_pending = _HARD_MAX_REPLY_BYTES - size
            if self.has_more_pending_than(max_already_pending):
                self._close_slower_readers(connection, max_already_pending)
        elif connection.pending_bound + size <= _MAX_REPLY_BYTES_PER_CONNECTION:
            max_already_pending = MAX_REPLY_BYTES - size
        else:
            return False
        if self.has_more_pending_than(max_already_pending):
            return False
        connection.preparing_bytes += size
        self._preparing_bytes += size
        return True

    def mark_answered(self, connection: ReplyingConnection, size: int) -> None:
        """Count the `size` bytes that were reserved for a reply as unsent, because its request has been answered."""
        connection.preparing_bytes -= size
        connection.unsent_bound += size
        self._preparing_bytes -= size
        self._unsent_bound += size

    def has_more_pending_than(self, limit: int) -> bool:
        """Return whether the pending replies on all connections exceed `limit` bytes, measuring them if in doubt."""
        if self._pending_bound > limit:
            self._unsent_bound = sum([each.measure_unsent() for each in list(self._connections)])
        return self._pending_bound > limit

    def _close_slower_readers(self, connection: ReplyingConnection, limit: int) -> None:
        """Close connections that have more unsent data than `connection`, until at most `limit` bytes are pending."""
        for other in list(self._connections):
            unsent = other.measure_unsent()
            if other.transport is not None and unsent > connection.unsent and self._pending_bound > limit:
                self._unsent_bound -= unsent
                other.transport.abort()


def _is_within_guarantee(connection: ReplyingConnection, size: int) -> bool:
    """Return whether the connection stays within GUARANTEED_REPLY_BYTES with `size` more, measuring if in doubt."""
    if connection.pending_bound + size > GUARANTEED_REPLY_BYTES:
        connection.measure_unsent()
    return connection.pending_bound + size <= GUARANTEED_REPLY_BYTES
