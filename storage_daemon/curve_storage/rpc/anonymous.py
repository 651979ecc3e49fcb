"""Limit the anonymous connections of a gRPC port, in such a way that no client can keep another out.

gRPC accepts connections in its own threads, and can only refuse the newest ones when it has too many. This module
applies the rule of `curve_storage.system.listener` instead: it closes the oldest connections of the address that has
the most.

A connection is *anonymous* until its first call, which proves that the client has a valid certificate. gRPC does not
expose its connections, so a *sweep* finds them among the process's sockets, and resets the excess.
"""

import asyncio
import heapq
from collections import defaultdict
from contextlib import suppress
from typing import Any
from urllib.parse import unquote

from curve_storage.rpc.sockets import Peer, list_connections, reset_connection
from curve_storage.system.network import join_address


class AnonymousConnections:
    """Closes connections to a port with mutual TLS when more than `limit` of them have not made a call yet.

    It checks after every `limit // 2` new connections, so their number can exceed the limit in between.
    """

    def __init__(self, limit: int) -> None:
        self.port = 0
        """The port with mutual TLS, or 0 if the server has none."""
        self._limit = limit
        self._authenticated: set[str] = set()
        """The peers that have made a call, as gRPC names them: "ipv4:10.0.0.1:1234" or "ipv6:%5B::1%5D:1234"."""
        self._anonymous: dict[Peer, int] = {}
        """The descriptor of each connection that the last sweep has left, oldest first."""
        self._until_sweep = limit // 2
        self._is_sweep_pending = False

    def on_call(self, context: Any) -> None:
        """Mark the connection of a call as authenticated. Only a client with a valid certificate can make a call."""
        if self.port:
            self._authenticated.add(context.peer())

    def on_connection(self, loop: asyncio.AbstractEventLoop) -> None:
        """Count a new connection, and start a sweep in `loop` if one is due. Any thread may call this."""
        self._until_sweep -= 1
        if self._until_sweep <= 0 and not self._is_sweep_pending:
            self._is_sweep_pending = True
            with suppress(RuntimeError):  # The loop is closed.
                loop.call_soon_threadsafe(self._sweep)

    def _sweep(self) -> None:
        try:
            # If no descriptor is left for the listing, the next sweep tries again.
            with suppress(OSError):
                self._update(list_connections(self.port))
                self._evict()
        finally:
            self._until_sweep = self._limit // 2
            self._is_sweep_pending = False

    def _update(self, connections: dict[Peer, int]) -> None:
        """Sort the open `connections` into authenticated and anonymous ones, and forget those that have been closed."""
        # Index the names that gRPC uses by plain host:port, the form that can be derived from a socket.
        names = {unquote(name).partition(":")[2]: name for name in self._authenticated}
        self._authenticated.clear()
        self._anonymous = {peer: each for peer, each in self._anonymous.items() if peer in connections}
        for peer, descriptor in connections.items():
            if name := names.get(join_address(*peer)):
                self._authenticated.add(name)
                self._anonymous.pop(peer, None)
            else:
                self._anonymous[peer] = descriptor

    def _evict(self) -> None:
        """Reset the anonymous connections beyond the limit, taking them from the addresses that have the most.

        A connection's rank is the number of newer ones from the same IP address, with its age as the tie-breaker. If
        address A has three connections and B has one, A's rank 2, 1 and 0 from the oldest, and B's ranks 0. The highest
        ranks go first, so B can lose its connection only when A is down to one.
        """
        newer: defaultdict[str, int] = defaultdict(int)
        ranks: dict[Peer, tuple[int, int]] = {}
        for age, peer in enumerate(reversed(self._anonymous)):
            ranks[peer] = newer[peer[0]], age
            newer[peer[0]] += 1
        for peer in heapq.nlargest(len(ranks) - self._limit, ranks, key=ranks.__getitem__):
            with suppress(OSError):
                reset_connection(self._anonymous.pop(peer), peer, self.port)
