"""Choose TCP ports for servers that tests start, stop and restart."""

import random
import socket

_RANGE = range(10_000, 20_000)
"""The candidate ports.

They are below the ephemeral range, so that an outgoing connection cannot take a server's port during its restart. They
also avoid the ports of playgrounds.
"""


def free_ports(count: int) -> list[int]:
    """Return `count` distinct ports that are currently free on 127.0.0.1."""
    held: list[socket.socket] = []
    try:
        for port in random.sample(_RANGE, len(_RANGE)):
            if len(held) == count:
                break
            candidate = socket.socket()
            try:
                candidate.bind(("127.0.0.1", port))
            except OSError:
                candidate.close()
            else:
                held.append(candidate)
        return [one.getsockname()[1] for one in held]
    finally:
        for one in held:
            one.close()
