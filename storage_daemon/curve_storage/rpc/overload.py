"""Detect that a gRPC server is overloaded, from how long its calls wait before their handlers start.

The lag of the event loop does not show this, because gRPC keeps the backlog outside the loop. A client states the
timeout that it has set, and the wait is the part of it that has passed. No clocks need to agree for that.

The MDS extends the timeouts of sessions and heartbeats during an overload, because their calls may be in that backlog.
"""

import math
from collections import Counter
from collections.abc import Callable

LATE_SECONDS = 0.5
"""A call is late if it has waited this long."""
MIN_LATE_CALLS = 100
"""How many consecutive calls of one method must be late. Single ones may come from a client that is slow itself."""
MAX_STRETCH = 10
"""The factor by which an overload can at most prolong a timeout. An overload may last, or be forged by a client.

The MDS applies it: of each reported second, 1 / MAX_STRETCH still counts towards its timeouts.
"""
_SIGNS_OF_LIFE = frozenset({"RefreshSession", "OpenMount", "Report"})
"""The methods whose absence makes the MDS give up on a caller.

gRPC has a queue for each method, so a backlog of another one does not delay these, and must not delay a failover.
"""
_MAX_WAIT_SECONDS = 5.0
"""The most that one call counts for, because the timeout that it states cannot be verified."""


class OverloadDetector:
    """Detects that a gRPC server is overloaded from how long its calls wait before their handlers start.

    While that lasts, it repeatedly calls `on_overload` with the seconds of overload that it has not reported yet.
    """

    def __init__(self, monotonic: Callable[[], float], on_overload: Callable[[float], None]) -> None:
        self._monotonic = monotonic
        self._on_overload = on_overload
        self._late_calls = Counter[str]()
        self._reported_until = -math.inf

    def record_wait(self, method: str, seconds: float) -> None:
        """Record that a gRPC call waited `seconds` for its handler. Report an overload if many in a row were late."""
        if method.rpartition("/")[2] not in _SIGNS_OF_LIFE:
            return
        self._late_calls[method] = self._late_calls[method] + 1 if seconds >= LATE_SECONDS else 0
        seconds = min(seconds, _MAX_WAIT_SECONDS)
        now = self._monotonic()
        if self._late_calls[method] >= MIN_LATE_CALLS and now - self._reported_until >= LATE_SECONDS:
            self._on_overload(min(seconds, now - self._reported_until))
            self._reported_until = now
