"""TCP ports for servers that tests start, stop and start again."""

from __future__ import annotations

import random
import socket

_RANGE = range(10_000, 20_000)
"""Below what outgoing connections take their ports from, else one may have a server's while that is restarted; and
apart from those of playgrounds."""


def free_ports(count: int) -> list[int]:
    """Ports of 127.0.0.1 on which nobody listens now."""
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
