"""Measure how long the event loop keeps ready work waiting.

A timer fires at a fixed interval, and its delay is the lag. The cause is either a callback that ran for long, or a
process that got no CPU time. A stall is underestimated by up to one interval. While the loop is almost idle, the
interval is longer and shares the wake-up of the daemon's other periodic work.
"""

import asyncio
import time

from curve_storage.clock import seconds_to_next_tick
from curve_storage.telemetry import metrics

INTERVAL_SECONDS = 0.25
_IDLE_INTERVALS = 4
"""An idle loop is checked only once in this many intervals."""
_IDLE_CPU_FRACTION = 0.02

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

    def __init__(self) -> None:
        self.longest = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        self._schedule(INTERVAL_SECONDS)

    def _schedule(self, pause: float) -> None:
        arguments = time.monotonic(), pause, time.thread_time()
        self._timer = asyncio.get_running_loop().call_later(pause, self._observe, *arguments)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _observe(self, began: float, pause: float, cpu_before: float) -> None:
        now = time.monotonic()
        lag = max(0.0, now - began - pause)
        _lag.observe(lag)
        if lag > self.longest:
            self.longest = lag
            _longest.set(lag)
        is_idle = time.thread_time() - cpu_before < _IDLE_CPU_FRACTION * pause and lag < INTERVAL_SECONDS
        self._schedule(seconds_to_next_tick(_IDLE_INTERVALS * INTERVAL_SECONDS, now) if is_idle else INTERVAL_SECONDS)
