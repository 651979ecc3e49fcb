"""Record slow I/O requests so that stalls can be attributed to faults. All times are monotonic seconds."""

import threading
from dataclasses import dataclass

MIN_RECORDED_SECONDS = 0.05


@dataclass(frozen=True)
class Wait:
    start: float
    end: float

    @property
    def seconds(self) -> float:
        return self.end - self.start


class StallTracker:
    """Tracks a workload's in-flight requests, and the completed ones that took at least `MIN_RECORDED_SECONDS`."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._done: list[Wait] = []
        self._open: dict[int, float] = {}
        self.count = 0

    def begin(self, worker: int, now: float) -> None:
        with self._lock:
            self._open[worker] = now

    def end(self, worker: int, now: float) -> None:
        with self._lock:
            self.count += 1
            self._note(Wait(self._open.pop(worker), now))

    def note(self, start: float, end: float) -> None:
        """Record a request that has already completed."""
        with self._lock:
            self.count += 1
            self._note(Wait(start, end))

    def _note(self, wait: Wait) -> None:
        if wait.seconds >= MIN_RECORDED_SECONDS:
            self._done.append(wait)

    def longest(self, start: float, end: float, now: float) -> float:
        """Return the duration of the longest request that was in flight between `start` and `end`.

        Time before `start` is not counted. A request that is still in flight counts until `now`.
        """
        with self._lock:
            waits = [*self._done, *(Wait(begun, max(now, begun)) for begun in self._open.values())]
        return max(
            (wait.end - max(wait.start, start) for wait in waits if wait.start < end and wait.end > start), default=0.0
        )

    def oldest(self, now: float) -> float:
        """Return the age in seconds of the oldest in-flight request."""
        with self._lock:
            return max((now - begun for begun in self._open.values()), default=0.0)
