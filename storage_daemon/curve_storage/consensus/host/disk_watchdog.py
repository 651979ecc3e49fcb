"""Measure how long the process has been waiting for its disk.

A hung disk returns no error, and the process keeps responding on the network, so only the wait reveals the fault.
"""

from collections.abc import Awaitable, Callable
from typing import Any


class DiskWatchdog:
    """Tracks the disk operations in progress and reports the age of the oldest one.

    Args:
        monotonic: Returns the monotonic time in seconds.
        stalled: Returns whether the write-ahead log (WAL) is full.
    """

    def __init__(self, monotonic: Callable[[], float], stalled: Callable[[], bool]) -> None:
        self._monotonic = monotonic
        self._stalled = stalled
        self.longest_read_seconds: Callable[[], float] = lambda: 0.0
        """Returns the age of the oldest unfinished read. The state machines read the disk, so their server sets it."""
        self._is_writing_batch = False
        self._batch_began = 0.0
        self._writes: list[float] = []
        """Start times of the small writes in progress, oldest first."""
        self._maintenance: list[float] = []
        """Start times of the background disk operations in progress, such as checkpoints, oldest first."""

    def on_batch_start(self) -> None:
        """Record that the Raft host has begun to write a *batch* of records to the WAL."""
        self._is_writing_batch = True
        self._batch_began = self._monotonic()

    def on_batch_end(self) -> None:
        self._is_writing_batch = False

    async def track_write(self, work: Awaitable[Any]) -> Any:
        """Await a small write outside the WAL. Such writes reveal a hung disk even while the WAL is idle."""
        return await self._timed(self._writes, work)

    async def track_maintenance(self, work: Awaitable[Any]) -> Any:
        """Await disk work that may legitimately be slow, such as a checkpoint.

        Its duration counts as a sign of a hung disk only while the WAL is full and writes depend on it.
        """
        return await self._timed(self._maintenance, work)

    async def _timed(self, began: list[float], work: Awaitable[Any]) -> Any:
        now = self._monotonic()
        began.append(now)
        try:
            return await work
        finally:
            began.remove(now)

    def longest_wait_seconds(self, now: float) -> float:
        """Return for how many seconds the oldest unfinished disk operation has been running, or 0 if there is none.

        Each operation is timed from its own start, so attempts that keep failing for lack of space do not add up.
        """
        since = self._writes[0] if self._writes else now
        if self._is_writing_batch:
            since = min(since, self._batch_began)
        elif self._maintenance and self._stalled():
            # Maintenance counts only from the start of the last batch, because writes did not wait for it before.
            since = min(since, max(self._batch_began, self._maintenance[0]))
        return now - since
