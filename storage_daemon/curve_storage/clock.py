"""Clock interfaces. Every component takes a `Clock`, so that tests and simulations can control time."""

from __future__ import annotations

import time
from typing import Protocol


class Clock(Protocol):
    """A source of monotonic time and wall-clock time."""

    def monotonic(self) -> float:
        """Return a time in seconds that never decreases, for leases, timeouts and intervals."""
        ...

    def wall(self) -> float:
        """Return seconds since the Unix epoch, for timestamps that people or other machines read."""
        ...


class SystemClock:
    """The operating system's clock."""

    def monotonic(self) -> float:
        return time.monotonic()

    def wall(self) -> float:
        return time.time()


class ClusterClock:
    """A clock whose wall time follows the leading MDS, so that the whole cluster agrees on when tokens expire.

    A wrong clock on one machine is then harmless, even on the MDS itself. If the MDS is unavailable, the wall time
    stops `max_extrapolation` seconds after the last update. Whatever was valid then stays valid until it can be
    renewed.
    """

    def __init__(self, local_clock: Clock, max_extrapolation: float = 30.0) -> None:
        """Use the wall time of `local_clock` until the MDS reports its time for the first time."""
        self._local_clock = local_clock
        self._max_extrapolation = max_extrapolation
        self._mds_time: float | None = None
        self._updated_at = 0.0

    def update(self, wall: float) -> None:
        """Record the wall time that the MDS reported, in seconds since the Unix epoch."""
        self._mds_time, self._updated_at = wall, self._local_clock.monotonic()

    def monotonic(self) -> float:
        return self._local_clock.monotonic()

    def local_wall(self) -> float:
        """Return this machine's own wall time, which may differ from the cluster's."""
        return self._local_clock.wall()

    def wall(self) -> float:
        if self._mds_time is None:
            return self._local_clock.wall()
        return self._mds_time + min(self._local_clock.monotonic() - self._updated_at, self._max_extrapolation)


def seconds_to_next_tick(interval: float, now: float) -> float:
    """Return the seconds from the monotonic time `now` to the next multiple of `interval`.

    A multiple that is less than a tenth of the interval away is skipped. Aligning periodic tasks this way lets them
    share one wake-up of the process, which matters because a wake-up costs more than their work.
    """
    remaining = interval - now % interval
    return remaining if remaining > interval / 10 else remaining + interval


class ManualClock:
    """A clock for tests that moves only when `advance` is called."""

    def __init__(self, start: float = 1000.0) -> None:
        self._now = start

    def monotonic(self) -> float:
        return self._now

    def wall(self) -> float:
        return 1_700_000_000.0 + self._now

    def advance(self, seconds: float) -> None:
        self._now += seconds
