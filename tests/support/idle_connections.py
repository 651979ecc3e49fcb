"""Connections that a hostile client opens and never uses."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager

from curve_storage.startup.programs import raise_open_file_limit


@asynccontextmanager
async def idle_connections(port: int, count: int, source: str = "127.0.0.2") -> AsyncIterator[list[socket.socket]]:
    """Hold connections from the address `source` to a local port, oldest first."""
    raise_open_file_limit()
    server = ("::1" if ":" in source else "127.0.0.1", port)
    with ExitStack() as stack:
        held = []
        for _ in range(count):
            held.append(stack.enter_context(socket.create_connection(server, 30, (source, 0))))
            held[-1].setblocking(False)
            await asyncio.sleep(0)
        yield held


async def is_closed(connection: socket.socket, seconds: float = 5.0) -> bool:
    """Return whether the server closes a connection within some seconds."""
    try:
        return not await asyncio.wait_for(asyncio.get_running_loop().sock_recv(connection, 1), seconds)
    except ConnectionError:
        return True
    except TimeoutError:
        return False
