"""Track what stalled I/O is waiting for, and log when a stall begins and when it ends."""

from curve_storage.clock import Clock
from curve_storage.telemetry import logs

STALL_THRESHOLD_SECONDS = 1.0
"""Seconds that a request must wait before it counts as stalled. Elections and reconnects usually take less."""

_log = logs.get("client")


class StallMonitor:
    """Collects the requests of one volume or file system that are slow or are being retried.

    `count` is the number of stalls so far, and `seconds` is their total duration.
    """

    def __init__(self, clock: Clock, where: str) -> None:
        self._clock = clock
        self._where = where
        # The monotonic time since which each request has waited, by its key.
        self._waiting: dict[int, float] = {}
        self._reason = ""
        self._stalled_since: float | None = None
        self._past_stall_seconds = 0.0
        self.count = 0

    def waiting(self, key: int, reason: str, age: float = 0.0) -> None:
        """Report that the request `key`, which is `age` seconds old, is waiting for `reason`.

        Call this repeatedly for as long as the request waits.
        """
        now = self._clock.monotonic()
        since = self._waiting.setdefault(key, now - age)
        self._reason = reason
        if self._stalled_since is None and now - since >= STALL_THRESHOLD_SECONDS:
            self._stalled_since = since
            self.count += 1
            _log.warning("I/O is stalled; requests wait and are retried", volume=self._where, waiting_for=reason)

    def done(self, key: int) -> None:
        """Report that the request `key` has finished. The stall ends when no request is waiting."""
        if self._waiting.pop(key, None) is None or self._waiting or self._stalled_since is None:
            return
        stalled = self._clock.monotonic() - self._stalled_since
        self._past_stall_seconds += stalled
        self._stalled_since = None
        _log.warning(
            "I/O has resumed after a stall",
            volume=self._where,
            stalled_seconds=round(stalled, 3),
            waited_for=self._reason,
        )

    def reason(self) -> str | None:
        """Return what I/O is waiting for, or None if it is not stalled."""
        if not self._waiting:
            return None
        oldest = next(iter(self._waiting.values()))
        return self._reason if self._clock.monotonic() - oldest >= STALL_THRESHOLD_SECONDS else None

    @property
    def seconds(self) -> float:
        running = self._clock.monotonic() - self._stalled_since if self._stalled_since is not None else 0.0
        return self._past_stall_seconds + running
