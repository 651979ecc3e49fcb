"""Clock interfaces. Every component takes a `Clock`, so that tests and simulations can control time."""

import time
from functools import partial
from typing import Protocol

# Unlike `time.monotonic`, Linux's boot clock keeps running while the machine is suspended, so that leases expire.
_monotonic = partial(time.clock_gettime, time.CLOCK_BOOTTIME) if hasattr(time, "CLOCK_BOOTTIME") else time.monotonic


class Clock(Protocol):
    """A source of monotonic time and wall-clock time."""

    def monotonic(self) -> float:
        """Return a time in seconds that never decreases, for leases, timeouts and intervals."""
        ...

    def wall(self) -> float:
        """Return seconds since the Unix epoch, for timestamps that people or other machines read."""
        ...


class SystemClock:
    """The operating system's clock. Its monotonic time is not comparable with that of an event loop."""

    # These are not wrapped in methods, because the data path reads the time several times for each request.
    monotonic = staticmethod(_monotonic)
    wall = staticmethod(time.time)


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
