"""Decide when a mount requests a read lease: while it reads many inodes with adjacent numbers and changes none."""

from __future__ import annotations

from typing import Final

MIN_INODES: Final = 32
"""The number of different inodes that a mount must read in a range, within _WINDOW_SECONDS, before it leases it."""
_WINDOW_SECONDS: Final = 2.0
RETRY_SECONDS: Final = 10.0
"""Seconds after which a range is requested again, if it was refused or its lease was recalled."""
_MAX_TRACKED_RANGES: Final = 1024


class _Activity:
    """The inodes that were read in one range since the monotonic time `since`, which may lie in the future."""

    def __init__(self, since: float) -> None:
        self.since = since
        self.inos: set[int] = set()


class ReadPolicy:
    """Tracks a mount's reads in each range of inode numbers. All times are monotonic seconds."""

    def __init__(self) -> None:
        self._ranges: dict[int, _Activity] = {}

    def on_read(self, range_index: int, inos: list[int], now: float) -> bool:
        """Record that a query in a range has returned these inodes, and return whether to lease that range."""
        activity = self._ranges.get(range_index)
        if activity is None or now - activity.since > _WINDOW_SECONDS:
            activity = self._restart(range_index, now)
        if now < activity.since:
            return False
        activity.inos.update(inos)
        if len(activity.inos) < MIN_INODES:
            return False
        del self._ranges[range_index]
        return True

    def on_change(self, range_index: int) -> None:
        """Record that this mount changes an inode in a range. A lease on it would only delay the next change."""
        if (activity := self._ranges.get(range_index)) is not None:
            activity.inos.clear()

    def on_contention(self, range_index: int, now: float) -> None:
        """Ignore the reads in a range for RETRY_SECONDS, because it is being changed."""
        self._restart(range_index, now + RETRY_SECONDS)

    def _restart(self, range_index: int, since: float) -> _Activity:
        if range_index not in self._ranges and len(self._ranges) >= _MAX_TRACKED_RANGES:
            del self._ranges[next(iter(self._ranges))]
        activity = self._ranges[range_index] = _Activity(since)
        return activity
