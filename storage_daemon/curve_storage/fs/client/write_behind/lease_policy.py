"""Decide when a mount requests a lease: while it changes many files in directories that no other mount uses.

A lease lets a mount change a directory locally, but any other mount that needs the directory must first *recall* the
lease and wait. Two kinds of delay therefore follow a recall: a short *pause*, in which no directory is leased, and a
*backoff* for the recalled directory, which lasts 0.5, 2, 8, 32, 128 and at most 320 seconds.
"""

from collections import OrderedDict, deque
from typing import Final

MIN_CHANGES_PER_SECOND: Final = 3
"""The number of changes within one second from which a lease is worthwhile."""
INITIAL_BACKOFF: Final = 0.5
"""Seconds without a lease on a directory after another mount has needed it once, for example to list it."""
BACKOFF_FACTOR: Final = 4
"""The factor by which a directory's time without a write lease grows each time that another mount needs it again."""
_MAX_BACKOFF: Final = 320.0
_SHORT_BACKOFF: Final = 1.0
"""Seconds without a lease after one was of no use, or after another mount has needed its quota."""
_PAUSE_AFTER_RECALL: Final = 0.2
"""Seconds without any new lease after a recall, so that the other mount can get all the inodes that it needs."""
_MAX_TRACKED_DIRECTORIES: Final = 4096


class LeasePolicy:
    """Tracks a mount's activity and each directory's contention. All times are monotonic seconds."""

    def __init__(self) -> None:
        self._changes: deque[float] = deque(maxlen=MIN_CHANGES_PER_SECOND)
        self._backoffs: OrderedDict[int, tuple[float, float]] = OrderedDict()
        """For each directory, the end of its backoff and the length of the backoff after its last recall."""
        self._paused_until = float("-inf")

    def on_change(self, now: float) -> None:
        """Record that this mount makes a change for which a lease could be useful."""
        self._changes.append(now)

    def should_acquire(self, directory: int, now: float) -> bool:
        """Return whether the mount should request a lease for this directory now."""
        # `_changes` keeps the times of only the last MIN_CHANGES_PER_SECOND changes, with the oldest first.
        busy = len(self._changes) == MIN_CHANGES_PER_SECOND and now - self._changes[0] <= 1.0
        if not busy or now < self._paused_until:
            return False
        until, _ = self._backoffs.get(directory, (now, 0.0))
        return now >= until

    def on_contention(self, directory: int, now: float) -> None:
        """Stop leasing a directory for a while, with exponential backoff, because another mount needs it.

        A `directory` of 0 means that the other mount needs the quota that was set aside for the lease.
        """
        self.pause(directory, now)
        until, last_backoff = self._backoffs.get(directory, (now, 0.0))
        # The backoff starts small again if the previous one ended long ago.
        is_repeated = last_backoff > 0 and now - until < _MAX_BACKOFF
        backoff = min(BACKOFF_FACTOR * last_backoff, _MAX_BACKOFF) if is_repeated else INITIAL_BACKOFF
        self._set_backoff(directory, now + backoff, backoff)

    def pause(self, directory: int, now: float) -> None:
        """Briefly stop acquiring leases on any directory, so that the mount that recalled a lease can make progress.

        Call it again when the recalled lease has ended, which may be much later.
        """
        self._paused_until = max(self._paused_until, now + (_PAUSE_AFTER_RECALL if directory else _SHORT_BACKOFF))

    def on_ineffective(self, directory: int, now: float) -> None:
        """Briefly stop leasing a directory, because an operation on it had to go to the metaserver anyway."""
        until, last_backoff = self._backoffs.get(directory, (now, 0.0))
        self._set_backoff(directory, max(until, now + _SHORT_BACKOFF), last_backoff)

    def _set_backoff(self, directory: int, until: float, backoff: float) -> None:
        self._backoffs[directory] = until, backoff
        self._backoffs.move_to_end(directory)
        if len(self._backoffs) > _MAX_TRACKED_DIRECTORIES:
            self._backoffs.popitem(last=False)
