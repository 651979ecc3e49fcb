"""Decide when a mount requests a read lease: while it reads many inodes with adjacent numbers and changes none.

A *read lease* lets a mount answer queries about inodes from memory, because a command that would change one of them
must wait until the lease has ended. It covers *ranges* of 1,024 inode numbers within one quota directory. Files that
were created together have adjacent numbers, so a program that walks a tree soon reads many in the same range.

A lease costs a command and delays writers, so a few reads do not justify it. A range is *contended* if its lease was
refused, or was given up early (*recalled*) for a change. Reads are counted by range alone, but contention also by quota
directory, because the inodes of several can share a range and a change to one does not affect the leases of the others.
"""

from typing import Final

MIN_INODES: Final = 32
"""The number of different inodes that a mount must read in a range, within _WINDOW_SECONDS, before it leases it."""
_WINDOW_SECONDS: Final = 2.0
RETRY_SECONDS: Final = 2.0
"""Seconds after which a range is requested again, if it was refused or its lease was recalled.

The metaserver would refuse an earlier request (`_CONTENDED_AFTER_RELEASE_MS` in `fs.metadata.ops.read_leases`).
"""
_MAX_TRACKED_RANGES: Final = 1024


class _Activity:
    """The inodes that were read in one range since the monotonic time `since`."""

    def __init__(self, since: float) -> None:
        self.since = since
        self.inos: set[int] = set()


class ReadPolicy:
    """Decides on which ranges of inode numbers a mount takes read leases, from its recent reads in each range.

    All times are monotonic seconds.
    """

    def __init__(self) -> None:
        self._ranges: dict[int, _Activity] = {}
        self._retry_at: dict[tuple[int, int], float] = {}
        """When each contended (quota directory, range) may be requested again."""

    def on_read(self, quota_dir: int, range_index: int, inos: list[int], now: float) -> bool:
        """Record that a query in a range has returned these inodes, and return whether to lease that range."""
        if now < self._retry_at.get((quota_dir, range_index), now):
            return False
        activity = self._ranges.get(range_index)
        if activity is None or now - activity.since > _WINDOW_SECONDS:
            if activity is None and len(self._ranges) >= _MAX_TRACKED_RANGES:
                del self._ranges[next(iter(self._ranges))]
            activity = self._ranges[range_index] = _Activity(now)
        activity.inos.update(inos)
        if len(activity.inos) < MIN_INODES:
            return False
        del self._ranges[range_index]
        return True

    def on_change(self, range_index: int) -> None:
        """Record that this mount changes an inode in a range. A lease on it would only delay the next change."""
        if (activity := self._ranges.get(range_index)) is not None:
            activity.inos.clear()

    def on_contention(self, quota_dir: int, range_index: int, now: float) -> None:
        """Do not lease a range of inodes in one quota directory for RETRY_SECONDS, because it is being changed."""
        self._retry_at = {key: time for key, time in self._retry_at.items() if time > now}
        self._retry_at[quota_dir, range_index] = now + RETRY_SECONDS
