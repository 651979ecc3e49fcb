"""The message format between the volume host, the keeper and the data processes.

Each SOCK_SEQPACKET packet holds one JSON object, and may carry file descriptors (SCM_RIGHTS). This module uses only the
standard library, because the keeper imports it.
"""

import json
import os
import socket
from collections.abc import Sequence
from typing import Any

VERSION = 1
MAX_PACKET = 128 * 1024
MAX_DESCRIPTORS = 8


def send(connection: socket.socket, message: dict[str, Any], descriptors: Sequence[int] = ()) -> None:
    """Send one message atomically. Raises OSError, or ValueError if the message is too large."""
    data = json.dumps(message, separators=(",", ":")).encode()
    if len(data) > MAX_PACKET:
        raise ValueError(f"the message has {len(data)} bytes, but the limit is {MAX_PACKET}")
    socket.send_fds(connection, [data], list(descriptors))


def receive(connection: socket.socket) -> tuple[dict[str, Any], list[int]] | None:
    """Receive one message and its descriptors, which the caller must close. Return None if the peer has closed.

    Raises:
        ValueError: The packet is not one complete JSON object. Its descriptors have been closed.
    """
    data, descriptors, flags, _ = socket.recv_fds(connection, MAX_PACKET + 1, MAX_DESCRIPTORS)
    try:
        if not data and not descriptors:
            return None
        if flags & (socket.MSG_TRUNC | socket.MSG_CTRUNC) or len(data) > MAX_PACKET:
            raise ValueError("the received control message is too large")
        message = json.loads(data)
        if not isinstance(message, dict):
            raise ValueError("the received control message is not a JSON object")
    except ValueError:
        for descriptor in descriptors:
            os.close(descriptor)
        raise
    for descriptor in descriptors:
        os.set_inheritable(descriptor, False)
    return message, descriptors


def listen(path: str) -> socket.socket:
    """Return a non-blocking listening socket at `path` with mode 0600, replacing a stale socket file."""
    try:
        os.unlink(path)
    except FileNotFoundError:
        pass
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK)
    mask = os.umask(0o177)
    try:
        listener.bind(path)
    finally:
        os.umask(mask)
    listener.listen(socket.SOMAXCONN)
    return listener


def peer_pid(connection: socket.socket) -> int:
    """Return the PID of the peer, or 0 if the peer is not visible in this PID namespace."""
    # struct ucred has three 32-bit fields, of which the PID is the first.
    return int.from_bytes(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)[:4], "little")
