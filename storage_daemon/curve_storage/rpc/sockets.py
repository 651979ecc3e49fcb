"""Find and close the connections of a gRPC port.

gRPC does not expose its sockets, so they are looked up among the descriptors of the process. A proxy in front of gRPC
could avoid that, but all traffic, including the keepalive pings, would then depend on the event loop.

`anonymous` uses this to limit unauthenticated connections, and `server_tls` to drop clients when a CA loses trust.
"""

import errno
import os
import socket
import struct
from contextlib import suppress

_RESET_ON_CLOSE = struct.pack("ii", 1, 0)

Peer = tuple[str, int]
"""The IP address and port of a client."""


def list_connections(port: int) -> dict[Peer, int]:
    """Return the descriptor of each connection to a local port. Raises OSError if the process is out of descriptors."""
    descriptors = [int(name) for name in os.listdir("/dev/fd")]
    return {peer: each for each in descriptors if (peer := _peer_of(each, port)) is not None}


def reset_connection(descriptor: int, peer: Peer, port: int) -> None:
    """End a connection unless it has ended already. Raises OSError if the process is out of descriptors."""
    # gRPC may close the descriptor and reuse its number at any time, so check and use a copy.
    try:
        copy = os.dup(descriptor)
    except OSError as error:
        if error.errno == errno.EBADF:
            return
        raise
    if _peer_of(copy, port) != peer:
        os.close(copy)
        return
    with socket.socket(fileno=copy) as connection, suppress(OSError):
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
        connection.shutdown(socket.SHUT_RDWR)


def _peer_of(descriptor: int, port: int) -> Peer | None:
    """Return the address of the client if the descriptor is a connection to the port."""
    with suppress(OSError):
        found = socket.socket(fileno=descriptor)
        try:
            is_tcp = found.family in (socket.AF_INET, socket.AF_INET6) and found.type == socket.SOCK_STREAM
            if is_tcp and found.getsockname()[1] == port:
                host, client_port = found.getpeername()[:2]
                return host.removeprefix("::ffff:"), client_port
        finally:
            found.detach()
    return None
