"""Find out which of two followers stores small writes faster. This module performs no I/O.

The choice alternates between two states:

- *Comparing*: writes go to both followers, and the one that acknowledges a write first wins that *race*.
- *Preferring*: after a number of races, the follower with more wins is *preferred* for a second. The leader then relies
  on it, and sends to the other one in batches (see `append_batcher`).

A preferred follower that is late once loses its preference, and the next comparison is longer. Times are monotonic
seconds.
"""

from __future__ import annotations

from typing import Final

PATIENCE_SECONDS: Final = 0.003
"""How long the preferred follower has to acknowledge a write. It is the most that a wrong choice adds to one write.

A race that takes longer does not count. Slow disks and distant followers therefore always get their writes at once.
"""
PREFERENCE_SECONDS: Final = 1.0
RACES: Final = 7
RACES_AFTER_FAILURE: Final = 31
"""These many writes go to both followers after the preferred one was late, so an erratic one delays few writes."""


class FollowerChoice:
    """The choice between the followers `first` and `second`, for all groups in which they follow this server."""

    def __init__(self, first: int, second: int) -> None:
        self.first = first
        self.second = second
        self._preferred = 0
        self._preferred_until = float("-inf")
        self._races_left = RACES
        # By how many wins `first` is ahead of `second` in the current comparison.
        self._lead_of_first = 0

    def preferred(self, now: float) -> int:
        """Return the member ID of the preferred follower, or 0 while the two are being compared."""
        return self._preferred if now < self._preferred_until else 0

    def other_than(self, member_id: int) -> int:
        return self.second if member_id == self.first else self.first

    def record_race(self, winner: int, seconds: float, now: float) -> None:
        """Record that `winner` was the first to acknowledge a write, `seconds` after it was sent to both."""
        if seconds > PATIENCE_SECONDS:
            return
        self._lead_of_first += 1 if winner == self.first else -1
        self._races_left -= 1
        if not self._races_left:
            self._preferred = self.first if self._lead_of_first > 0 else self.second
            self._preferred_until = now + PREFERENCE_SECONDS
            self._begin_comparison(RACES)

    def record_failure(self) -> None:
        """Record that the preferred follower has not acknowledged a write within PATIENCE_SECONDS."""
        self._preferred = 0
        self._begin_comparison(RACES_AFTER_FAILURE)

    def _begin_comparison(self, races: int) -> None:
        self._races_left = races
        self._lead_of_first = 0
