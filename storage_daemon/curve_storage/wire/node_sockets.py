"""Unix sockets through which clients reach the data-plane servers on their own node, without encrypting the data.

TCP between two pods on a node must be encrypted, because a third pod can intercept it with ARP spoofing. A *node
socket* cannot be intercepted, because only root and the server's user can connect to it. Both ends still authenticate
each other with a TLS handshake, and then continue as described in `cleartext`.

A client does not know which user the servers run as, so it cannot check who owns the directory of the sockets. A
hostile owner could put its own socket there, and relay the connection to a server in order to read along. But it can
reach only the server's TCP port, and a connection that is relayed there stays encrypted.

The name of a socket is the TCP address of its server, which is all that a client knows of it. A client that finds no
working socket of that name uses TCP. Nothing here creates the directory: if it does not exist, there are no sockets.
"""

import asyncio
import os
import socket
import stat
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from curve_storage.errors import ConfigError
from curve_storage.startup.config import TlsFiles
from curve_storage.system.listener import Listener
from curve_storage.telemetry import logs
from curve_storage.units import MiB
from curve_storage.wire import tls_transport
from curve_storage.wire.tls import TlsContexts

CONNECT_TIMEOUT = 1.0
"""Seconds after which a client gives up a handshake on a node socket, and uses TCP."""
_SUFFIX: Final = ".sock"
_SEND_BUFFER_BYTES: Final = 2 * MiB
_SO_SNDBUFFORCE: Final = 32

log: Final = logs.get("wire.node_sockets")


def socket_path(directory: Path, address: str) -> Path:
    """Return the path of the node socket of the server at host:port."""
    return directory / (address.replace("/", "_") + _SUFFIX)


def _sole_writer(directory: Path) -> int | None:
    """Return the user ID of the directory's owner, or None if it is missing or others may write to it too."""
    try:
        status = directory.stat()
    except OSError:
        return None
    return None if status.st_mode & (stat.S_IWGRP | stat.S_IWOTH) else status.st_uid


def _enlarge_send_buffer(connection: socket.socket) -> None:
    """Let a large payload pass in one piece. Unlike the buffer of a TCP socket, this one does not grow by itself."""
    try:
        connection.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, _SEND_BUFFER_BYTES)
    except OSError:
        # Without CAP_NET_ADMIN, the kernel limits the size to net.core.wmem_max.
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER_BYTES)


class NodeSocketConnector:
    """Connects to the node sockets in a directory."""

    def __init__(self, directory: Path, tls: TlsFiles) -> None:
        self._directory = directory
        self._tls = tls
        self._contexts: TlsContexts | None = None

    async def try_connect(self, protocol: asyncio.BufferedProtocol, address: str) -> bool:
        """Connect a protocol to the server at host:port. Return False if the caller must use TCP and a new protocol."""
        path = socket_path(self._directory, address)
        if _sole_writer(self._directory) is None or not os.path.exists(path):
            return False
        try:
            self._contexts = self._contexts or TlsContexts(self._tls, "client", is_within_node=True)
            async with asyncio.timeout(CONNECT_TIMEOUT):
                await tls_transport.connect_unix(protocol, _connect(path), self._contexts)
        # OSError includes TimeoutError and ssl.SSLError.
        except (OSError, ConfigError) as error:
            log.debug("cannot use the server's node socket; trying TCP", path=str(path), error=str(error))
            return False
        return True


def _connect(path: Path) -> socket.socket:
    """Return a connected socket. This never waits: it raises OSError if the server's backlog is full."""
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.setblocking(False)
        _enlarge_send_buffer(connection)
        connection.connect(str(path))
    except OSError:
        connection.close()
        raise
    return connection


class NodeSocketListener:
    """Accepts connections on a server's node socket. `factory` creates the protocol for each."""

    def __init__(self, factory: Callable[[], asyncio.BufferedProtocol], tls: TlsFiles) -> None:
        self._factory = factory
        self._tls = tls
        self._listener: Listener | None = None
        self._path = Path()

    def start(self, directory: Path, address: str) -> None:
        """Listen on the socket for the server's own host:port if that is possible. Otherwise clients use TCP."""
        if not os.path.exists(directory):
            return
        # Another user could replace the new socket with a symbolic link, whose target would get its permissions.
        if _sole_writer(directory) not in (0, os.geteuid()):
            log.warning("not creating a node socket, because others may write to its directory", path=str(directory))
            return
        self._path = socket_path(directory, address)
        try:
            contexts = TlsContexts(self._tls, "server", is_within_node=True)
            _remove_abandoned_sockets(directory)
            listening = _listen(self._path)
        except (OSError, ConfigError) as error:
            log.warning("cannot create a node socket; clients will use TCP", path=str(self._path), error=str(error))
            return
        self._listener = Listener(partial(self._accept, contexts))
        self._listener.start_on(listening)

    async def stop(self) -> None:
        """Stop listening and remove the socket. Established connections stay open."""
        if self._listener is not None:
            with suppress(OSError):
                self._path.unlink()
            await self._listener.stop()
            self._listener = None

    async def _accept(self, contexts: TlsContexts, accepted: socket.socket, address: str) -> None:
        _enlarge_send_buffer(accepted)
        await tls_transport.accept(self._factory, contexts, accepted, address)


def _listen(path: Path) -> socket.socket:
    # The socket gets its name only when it accepts connections, so that no other server takes it for abandoned.
    temporary = path.with_suffix(".new")
    listening = socket.socket(socket.AF_UNIX)
    try:
        temporary.unlink(missing_ok=True)
        listening.bind(str(temporary))
        temporary.chmod(0o600)
        listening.listen()
        temporary.rename(path)
    except OSError:
        listening.close()
        raise
    return listening


def _remove_abandoned_sockets(directory: Path) -> None:
    """Remove the sockets of servers that were killed. A new pod has a new address, so they would pile up."""
    for path in directory.glob(f"*{_SUFFIX}"):
        with suppress(OSError):
            try:
                _connect(path).close()
            except ConnectionRefusedError:
                path.unlink()
