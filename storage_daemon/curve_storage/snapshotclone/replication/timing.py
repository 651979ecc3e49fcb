"""Measure the time since an event with the monotonic clock."""

import math

from curve_storage.clock import Clock


class Stopwatch:
    """The time since it was last restarted. That time is infinite at first, so the event counts as long ago."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._started_at = -math.inf

    @classmethod
    def started(cls, clock: Clock) -> Stopwatch:
        stopwatch = cls(clock)
        stopwatch.restart()
        return stopwatch

    @property
    def seconds(self) -> float:
        return self._clock.monotonic() - self._started_at

    def restart(self) -> None:
        self._started_at = self._clock.monotonic()

    def expire(self) -> None:
        """Make the event count as long ago."""
        self._started_at = -math.inf
