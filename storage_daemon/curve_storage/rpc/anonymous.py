"""Limit the anonymous connections of a gRPC port, in such a way that no client can keep another out.

gRPC accepts connections in its own threads, and can only refuse the newest ones when it has too many. This module
applies the rule of `curve_storage.system.listener` instead: it closes the oldest connections of the address that has
the most. gRPC does not expose its sockets, so they are looked up among the descriptors of the process. A proxy in front
of gRPC could avoid that, but all traffic, including the keepalive pings, would then depend on the event loop.
"""

from __future__ import annotations

import asyncio
import heapq
import os
import socket
import struct
from collections import defaultdict
from contextlib import suppress
from typing import Any
from urllib.parse import unquote

from curve_storage.system.network import join_address

_RESET_ON_CLOSE = struct.pack("ii", 1, 0)

_Peer = tuple[str, int]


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
        self._anonymous: dict[_Peer, int] = {}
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
                descriptors = [int(name) for name in os.listdir("/dev/fd")]
                self._update({peer: each for each in descriptors if (peer := self._peer_of(each)) is not None})
                self._evict()
        finally:
            self._until_sweep = self._limit // 2
            self._is_sweep_pending = False

    def _update(self, connections: dict[_Peer, int]) -> None:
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
        newer: defaultdict[str, int] = defaultdict(int)
        ranks: dict[_Peer, tuple[int, int]] = {}
        for age, peer in enumerate(reversed(self._anonymous)):
            ranks[peer] = newer[peer[0]], age
            newer[peer[0]] += 1
        for peer in heapq.nlargest(len(ranks) - self._limit, ranks, key=ranks.__getitem__):
            # gRPC may close the descriptor and reuse its number at any time, so check and use a copy.
            with suppress(OSError):
                copy = os.dup(self._anonymous.pop(peer))
                if self._peer_of(copy) != peer:
                    os.close(copy)
                    continue
                with socket.socket(fileno=copy) as connection:
                    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
                    connection.shutdown(socket.SHUT_RDWR)

    def _peer_of(self, descriptor: int) -> _Peer | None:
        """Return the address of the client if the descriptor is a connection to the port."""
        with suppress(OSError):
            found = socket.socket(fileno=descriptor)
            try:
                is_tcp = found.family in (socket.AF_INET, socket.AF_INET6) and found.type == socket.SOCK_STREAM
                if is_tcp and found.getsockname()[1] == self.port:
                    host, port = found.getpeername()[:2]
                    return host.removeprefix("::ffff:"), port
            finally:
                found.detach()
        return None
