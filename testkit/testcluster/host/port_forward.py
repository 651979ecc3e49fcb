"""Forward a loopback port to an address inside another network namespace.

A socket stays in the namespace in which it was created. One thread therefore enters the namespace and creates all
outgoing sockets.
"""

import asyncio
import errno
import socket
from concurrent.futures import ThreadPoolExecutor

from testkit.testcluster.host.launch import enter_netns

CONNECT_TIMEOUT = 10.0
CHUNK = 1 << 16


def _enter(netns: str) -> None:
    import ctypes

    enter_netns(ctypes.CDLL(None, use_errno=True), netns)


class Forwarder:
    """A TCP proxy from the host's loopback interface to `address` in the namespace `netns`."""

    def __init__(self, netns: str, address: tuple[str, int]) -> None:
        self._address = address
        self._inside = ThreadPoolExecutor(1, "netns", _enter, (netns,))
        self._server: asyncio.Server | None = None

    async def start(self, port: int) -> int:
        """Listen on 127.0.0.1:`port`, or on a free port if that one is in use, and return the bound port."""
        try:
            self._server = await asyncio.start_server(self._connection, "127.0.0.1", port)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            self._server = await asyncio.start_server(self._connection, "127.0.0.1", 0)
        bound: int = self._server.sockets[0].getsockname()[1]
        return bound

    async def _connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            there, away = await asyncio.wait_for(self._connect(), CONNECT_TIMEOUT)
        except OSError, TimeoutError:
            writer.transport.abort()
            return
        try:
            await asyncio.gather(_copy(reader, away), _copy(there, writer))
        finally:
            for end in (writer, away):
                end.transport.abort()

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        loop = asyncio.get_running_loop()
        made = await loop.run_in_executor(self._inside, socket.socket, socket.AF_INET, socket.SOCK_STREAM)
        made.setblocking(False)
        try:
            await loop.sock_connect(made, self._address)
            return await asyncio.open_connection(sock=made)
        except BaseException:
            made.close()
            raise


async def _copy(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
    """Copy data until EOF and forward the EOF. Abort the target if either connection breaks."""
    try:
        while data := await source.read(CHUNK):
            target.write(data)
            await target.drain()
        if target.can_write_eof():
            target.write_eof()
    except OSError, ConnectionError:
        target.transport.abort()
