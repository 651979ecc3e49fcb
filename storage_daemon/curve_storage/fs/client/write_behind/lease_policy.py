"""When a mount asks for a lease: while it changes many names, in directories that no other mount has wanted lately."""

from __future__ import annotations

from collections import OrderedDict, deque
from typing import Final

BUSY: Final = 3
"""Changes of names within a second."""
FIRST_REST: Final = 10.0
"""Seconds without a lease of a directory that another has wanted; twice as many each further time."""
_LONGEST_REST: Final = 320.0
_SHORT_REST: Final = 1.0
_MOMENT: Final = 0.2
"""Seconds after any recall, in which whoever wanted it gets all that he needs."""
_REMEMBERED: Final = 4096


class LeasePolicy:
    """Times are monotonic seconds."""

    def __init__(self) -> None:
        self._changes: deque[float] = deque(maxlen=BUSY)
        self._rests: OrderedDict[int, tuple[float, float]] = OrderedDict()
        """By directory: until when, and how long after the last recall."""
        self._none_until = float("-inf")

    def changed(self, now: float) -> None:
        self._changes.append(now)

    def asks(self, directory: int, now: float) -> bool:
        busy = len(self._changes) == BUSY and now - self._changes[0] <= 1.0
        return busy and now >= self._none_until and now >= self._rests.get(directory, (now, 0.0))[0]

    def wanted(self, directory: int, now: float) -> None:
        """By another. directory 0: not for a node, but for the lease's share of a quota."""
        self.make_way(directory, now)
        until, before = self._rests.get(directory, (now, 0.0))
        rest = min(2 * before, _LONGEST_REST) if before and now - until < _LONGEST_REST else FIRST_REST
        self._rest(directory, now + rest, rest)

    def make_way(self, directory: int, now: float) -> None:
        """Again when a lease that was `wanted` is over, however long that has taken."""
        self._none_until = max(self._none_until, now + (_MOMENT if directory else _SHORT_REST))

    def of_no_use(self, directory: int, now: float) -> None:
        """This mount has had to go to the metaservers for it all the same."""
        until, before = self._rests.get(directory, (now, 0.0))
        self._rest(directory, max(until, now + _SHORT_REST), before)

    def _rest(self, directory: int, until: float, rest: float) -> None:
        self._rests[directory] = until, rest
        self._rests.move_to_end(directory)
        if len(self._rests) > _REMEMBERED:
            self._rests.popitem(last=False)
