"""Measure how long the event loop keeps ready work waiting.

A timer fires at a fixed interval, and its delay is the lag. The cause is either a callback that ran for long, or a
process that got no CPU time. A stall is underestimated by up to one interval, which is long so that an idle daemon
rarely wakes up.
"""

from __future__ import annotations

import asyncio
import time

from curve_storage.telemetry import metrics

INTERVAL_SECONDS = 0.25

_lag = metrics.histogram(
    "curve_event_loop_lag_seconds",
    "Delay of a periodic timer on the process's event loop. Every request to the process can be delayed as much",
    buckets=(0.01, 0.05, 0.1, 0.2, 0.5, 1.0, 2.5, 10.0),
)
_longest = metrics.gauge(
    "curve_event_loop_longest_lag_seconds", "Longest lag of the event loop since the process started"
)


class LoopLagMonitor:
    """Exports the lag of the running event loop from `start` until `stop`.

    Attributes:
        longest: The longest lag so far, in seconds.
    """

    def __init__(self, interval: float = INTERVAL_SECONDS) -> None:
        self.longest = 0.0
        self._interval = interval
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        due = time.monotonic() + self._interval
        self._timer = asyncio.get_running_loop().call_later(self._interval, self._observe, due)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _observe(self, due: float) -> None:
        lag = max(0.0, time.monotonic() - due)
        _lag.observe(lag)
        if lag > self.longest:
            self.longest = lag
            _longest.set(lag)
        self.start()
