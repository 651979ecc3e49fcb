"""A timer that fires when something is due, but at most once per tick interval.

`raft_host`, which runs all Raft groups of a server, uses one for them all.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from curve_storage.clock import Clock

_NEVER: Final = float("inf")
_TIMER_ERROR: Final = 0.002
"""Seconds by which an event loop timer may fire early."""


class Ticker:
    """Calls `on_tick` at the next deadline, with a minimum interval between calls.

    Args:
        clock: The source of monotonic time.
        min_interval: The minimum number of seconds between two timer-driven calls.
        due: Given the current time, returns when `on_tick` is next needed.
        on_tick: Called with the current time.
    """

    def __init__(
        self, clock: Clock, min_interval: float, due: Callable[[float], float], on_tick: Callable[[float], None]
    ) -> None:
        self.next_tick_at = _NEVER
        self._clock = clock
        self._min_interval = min_interval
        self._due = due
        self._on_tick = on_tick
        self._timer: asyncio.TimerHandle | None = None
        self._stopped = False
        self._loop: asyncio.AbstractEventLoop

    def start(self) -> None:
        """Run the first tick immediately. Must be called on the running event loop."""
        self._loop = asyncio.get_running_loop()
        self._fire()

    def stop(self) -> None:
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()

    def is_late_for(self, deadline: float, now: float) -> bool:
        """Return whether the timer would fire too late for `deadline`. This is much cheaper than `reschedule`."""
        return max(now + self._min_interval, deadline + _TIMER_ERROR) < self.next_tick_at

    def reschedule(self, now: float) -> None:
        """Set the timer earlier if the next deadline requires it. The timer is never postponed."""
        at = max(now + self._min_interval, self._due(now) + _TIMER_ERROR)
        if at < self.next_tick_at and not self._stopped:
            self.next_tick_at = at
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._loop.call_later(at - now, self._fire)

    def tick_now(self) -> None:
        """Run a tick immediately instead of waiting for the timer."""
        if self._timer is not None:
            self._timer.cancel()
        self._fire()

    def _fire(self) -> None:
        if self._stopped:
            return
        now = self._clock.monotonic()
        # This prevents `reschedule` from arming the timer until the tick has determined what is due next.
        self.next_tick_at = now
        try:
            self._on_tick(now)
        finally:
            self.next_tick_at = _NEVER
            self.reschedule(now)
