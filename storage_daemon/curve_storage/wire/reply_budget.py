"""Limit the memory for replies to reads, which a client can request with a few bytes and then leave unread."""

from __future__ import annotations

from typing import Final

from curve_storage.errors import Overloaded
from curve_storage.units import MiB
from curve_storage.wire.server import ServerConnection

MAX_BYTES = 128 * MiB
"""The limit on replies that are being prepared or not yet sent."""
MAX_BYTES_PER_CONNECTION: Final = 64 * MiB
"""The same limit for a single connection."""
GUARANTEED_BYTES = 8 * MiB
"""The bytes that every connection may have pending, so that slow readers cannot starve other clients."""


class ReplyBudget:
    """Counts a server's replies from `reserve` until `release`, and from their flush until they have been sent."""

    def __init__(self, server_kind: str) -> None:
        self._server_kind = server_kind
        self._reserved: dict[ServerConnection, int] = {}
        """The reserved bytes of each connection. It avoids weak references, which crash with compiled classes."""

    def reserve(self, connection: ServerConnection, size: int) -> None:
        """Reserve memory for a reply of `size` bytes, or raise Overloaded."""
        reserved = self._reserved
        if connection not in reserved:
            for idle in [each for each, count in reserved.items() if not count and not each.unsent]:
                del reserved[idle]
        pending = reserved.setdefault(connection, 0) + connection.unsent + size
        if pending > GUARANTEED_BYTES and (
            pending > MAX_BYTES_PER_CONNECTION
            or size + sum([count + each.unsent for each, count in reserved.items()]) > MAX_BYTES
        ):
            raise Overloaded(
                f"the {self._server_kind} is overloaded: earlier replies have not been read yet",
                todo="Retry in a moment",
            )
        reserved[connection] += size

    def release(self, connection: ServerConnection, size: int) -> None:
        # An empty reservation does not keep its entry alive.
        if size:
            self._reserved[connection] -= size
