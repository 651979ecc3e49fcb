"""Decide when a mount requests a lease: while it changes many names in directories that no other mount uses."""

from __future__ import annotations

from collections import OrderedDict, deque
from typing import Final

BUSY: Final = 3
"""The number of namespace changes within one second from which a lease is worthwhile."""
FIRST_REST: Final = 10.0
"""Seconds without a lease on a directory after another mount has needed it. Doubles with each repetition."""
_LONGEST_REST: Final = 320.0
_SHORT_REST: Final = 1.0
_MOMENT: Final = 0.2
"""Seconds without any new lease after a recall, so that the other mount can get all the inodes that it needs."""
_REMEMBERED: Final = 4096


class LeasePolicy:
    """Tracks a mount's activity and each directory's contention. All times are monotonic seconds."""

    def __init__(self) -> None:
        self._changes: deque[float] = deque(maxlen=BUSY)
        self._rests: OrderedDict[int, tuple[float, float]] = OrderedDict()
        """For each directory, the end of its backoff and the length of the backoff after its last recall."""
        self._none_until = float("-inf")

    def changed(self, now: float) -> None:
        """Record that this mount has created, removed or renamed something."""
        self._changes.append(now)

    def asks(self, directory: int, now: float) -> bool:
        """Return whether the mount should request a lease for this directory now."""
        busy = len(self._changes) == BUSY and now - self._changes[0] <= 1.0
        return busy and now >= self._none_until and now >= self._rests.get(directory, (now, 0.0))[0]

    def wanted(self, directory: int, now: float) -> None:
        """Back off because another mount needs the directory or, with 0, the lease's share of a quota."""
        self.make_way(directory, now)
        until, before = self._rests.get(directory, (now, 0.0))
        rest = min(2 * before, _LONGEST_REST) if before and now - until < _LONGEST_REST else FIRST_REST
        self._rest(directory, now + rest, rest)

    def make_way(self, directory: int, now: float) -> None:
        """Pause all acquisitions briefly. Call it again when the recalled lease has ended, which may be much later."""
        self._none_until = max(self._none_until, now + (_MOMENT if directory else _SHORT_REST))

    def of_no_use(self, directory: int, now: float) -> None:
        """Back off briefly because an operation on the directory had to go to the metaserver anyway."""
        until, before = self._rests.get(directory, (now, 0.0))
        self._rest(directory, max(until, now + _SHORT_REST), before)

    def _rest(self, directory: int, until: float, rest: float) -> None:
        self._rests[directory] = until, rest
        self._rests.move_to_end(directory)
        if len(self._rests) > _REMEMBERED:
            self._rests.popitem(last=False)
