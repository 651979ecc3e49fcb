"""How long a process has waited for its disk. One that hangs tells no error, and the process goes on talking."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any


class DiskWait:
    """monotonic: seconds. stalled: whether the log is full."""

    def __init__(self, monotonic: Callable[[], float], stalled: Callable[[], bool]) -> None:
        self._monotonic = monotonic
        self._stalled = stalled
        self._batch = False
        self._batch_began = 0.0
        self._writes: list[float] = []
        self._for_room: list[float] = []
        """Both: when what is under way began, the oldest first."""

    def batch_begins(self) -> None:
        self._batch, self._batch_began = True, self._monotonic()

    def batch_ends(self) -> None:
        self._batch = False

    async def write(self, work: Awaitable[Any]) -> Any:
        """A small one outside the log: it shows a hang also beside a log at rest."""
        return await self._timed(self._writes, work)

    async def for_room(self, work: Awaitable[Any]) -> Any:
        """Work that may take long, and counts only while a full log waits for it."""
        return await self._timed(self._for_room, work)

    async def _timed(self, began: list[float], work: Awaitable[Any]) -> Any:
        now = self._monotonic()
        began.append(now)
        try:
            return await work
        finally:
            began.remove(now)

    def seconds(self, now: float) -> float:
        """Of the oldest wait that has not ended. Attempts that fail for lack of space count each by itself."""
        since = self._writes[0] if self._writes else now
        if self._batch:
            since = min(since, self._batch_began)
        elif self._for_room and self._stalled():
            since = min(since, max(self._batch_began, self._for_room[0]))
        return now - since
