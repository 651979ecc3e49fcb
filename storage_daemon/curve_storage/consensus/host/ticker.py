"""The host's sense of time: it looks when something is due, and not more often than once per tick."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from curve_storage.clock import Clock

_NEVER = float("inf")
_TIMER_ERROR = 0.002
"""Seconds by which a timer of the event loop may be early."""


class Ticker:
    """shortest: seconds between two looks, at least. due(now): the next moment at which `look(now)` is needed.

    at: when it looks next. Set it anew with `set` where something has become due earlier; that never puts a look off,
    so under load it may be called all the time."""

    def __init__(
        self, clock: Clock, shortest: float, due: Callable[[float], float], look: Callable[[float], None]
    ) -> None:
        self.at = _NEVER
        self._clock = clock
        self._shortest = shortest
        self._due = due
        self._look = look
        self._timer: asyncio.TimerHandle | None = None
        self._stopped = False

    def start(self) -> None:
        """Looks at once. Called on the running event loop."""
        self._loop = asyncio.get_running_loop()
        self._fire()

    def stop(self) -> None:
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()

    def set(self, now: float) -> None:
        at = max(now + self._shortest, self._due(now) + _TIMER_ERROR)
        if at < self.at and not self._stopped:
            self.at = at
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._loop.call_later(at - now, self._fire)

    def look(self) -> None:
        """Now, instead of at `at`."""
        if self._timer is not None:
            self._timer.cancel()
        self._fire()

    def _fire(self) -> None:
        if self._stopped:
            return
        now = self._clock.monotonic()
        self.at = now  # nothing sets the next look before this one has shown what is due
        try:
            self._look(now)
        finally:
            self.at = _NEVER
            self.set(now)
