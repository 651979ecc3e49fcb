"""The time of day that an MDS tells and goes by: its own, unless most servers of the cluster agree on another.

A machine may be hours or years off: no time service, a hardware clock with an empty battery. By such a time the recycle
bin would be emptied at once, and tokens and epochs would jump with each change of leader.
"""

from __future__ import annotations

from collections.abc import Callable
from statistics import median, median_low
from typing import Final

from curve_storage.clock import Clock

TOLERANCE: Final = 30.0
"""Seconds by which clocks may differ, with the time that a heartbeat takes."""
_LASTS: Final = 600.0
_MANY: Final = 32
_LOOK_EVERY: Final = 1.0


class CommonTime:
    """Implements Clock."""

    def __init__(self, own: Clock) -> None:
        self._own = own
        self._offsets: dict[str, tuple[float, float]] = {}  # server → seconds ahead of this machine, heard when
        self._looked = float("-inf")
        self.correction = 0.0
        """Seconds that the own clock is behind the others."""
        self.disputed = False
        """Too few servers tell theirs, and one of them differs: nobody knows who is right."""

    def monotonic(self) -> float:
        return self._own.monotonic()

    def wall(self) -> float:
        return self._own.wall() + self.correction

    def hear(self, server: str, wall: float, count: Callable[[], int] = lambda: 1) -> None:
        """The time of day of a server's machine, just now. count: how many servers the cluster has; until more than
        half of them have told theirs (older versions do not), nothing changes. When they are many, all together are
        looked at once a second at most: each heartbeat comes by here."""
        now = self._own.monotonic()
        self._offsets[server] = wall - self._own.wall(), now
        if len(self._offsets) > _MANY and now - self._looked < _LOOK_EVERY:
            return
        self._looked, servers = now, count()
        self._offsets = {name: heard for name, heard in self._offsets.items() if now - heard[1] < _LASTS}
        offsets = [offset for offset, _ in self._offsets.values()]
        enough = 2 * len(offsets) > servers
        if enough:
            self.correction = agreed(offsets, servers)
        self.disputed = not enough and any(abs(offset - self.correction) > TOLERANCE for offset in offsets)

    def wrong(self) -> dict[str, float]:
        """Servers whose clock differs from this time, with the seconds that it is ahead; "" is this machine."""
        found = {server: offset - self.correction for server, (offset, _) in self._offsets.items()}
        found[""] = -self.correction
        return {server: ahead for server, ahead in found.items() if abs(ahead) > 2 * TOLERANCE}


def agreed(offsets: list[float], servers: int = 1) -> float:
    """What more than half of all servers say, 0 when they do not agree or agree with this machine."""
    if not offsets:
        return 0.0
    middle = median_low(offsets)
    near = [offset for offset in offsets if abs(offset - middle) <= TOLERANCE]
    if abs(middle) <= TOLERANCE or 2 * len(near) <= max(servers, len(offsets)):
        return 0.0
    return median(near)
