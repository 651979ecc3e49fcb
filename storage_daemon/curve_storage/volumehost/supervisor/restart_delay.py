"""Decide how long to wait before a data process is started again, so that a crash loop slows down."""

from curve_storage.aio.backoff import Backoff
from curve_storage.clock import Clock

_MIN_STABLE_SECONDS = 1.0
"""A process that ran for fewer seconds than this is replaced with exponential backoff."""


class RestartDelay:
    """The backoff between the data processes of one volume or mount. All delays are in seconds."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._backoff = Backoff(0.1, 5.0)
        self._started_at = clock.monotonic()

    def on_start(self) -> None:
        self._started_at = self._clock.monotonic()

    def after_exit(self, *, was_serving: bool) -> float:
        if was_serving and self._clock.monotonic() - self._started_at > _MIN_STABLE_SECONDS:
            self._backoff.reset()
            return 0.0
        delay = self._backoff.next()
        # The first replacement starts at once, because applications are waiting for it.
        return delay if self._backoff.attempts > 1 else 0.0

    def after_failed_start(self) -> float:
        return self._backoff.next()
