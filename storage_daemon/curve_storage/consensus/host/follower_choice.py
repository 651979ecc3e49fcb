"""Find out which of two followers stores small writes faster, and whether to rely on it. This module performs no I/O.

The choice alternates between two states:

- *Comparing*: writes go to both followers, and the one that acknowledges a write first wins that *race*.
- *Preferring*: after a number of races, the follower with more wins is *preferred* for a second. The leader then relies
  on it, and sends to the other one in batches (see `append_batcher`).

A race hides the slow syncs of either follower, and relying on one does not. A token bucket, the *budget*, limits that
cost. Each write adds TOLERATED_SLOWDOWN of the duration of a race to it, and a write to the preferred follower takes
out the time by which it was slower than a race. The preference ends early if the budget is empty or the follower is
late, and the comparisons continue until the budget has recovered. Times are monotonic seconds.
"""

from typing import Final

ACK_WAIT_SECONDS: Final = 0.003
"""How long the preferred follower has to acknowledge a write, before the write is sent to the other one too.

A race that takes longer does not count. Slow disks and distant followers therefore always get their writes at once.
"""
PREFERENCE_SECONDS: Final = 1.0
RACES: Final = 31
"""The number of races in a comparison: enough for a usable mean duration, and odd so that there is a winner."""
TOLERATED_SLOWDOWN: Final = 0.05
_MAX_BUDGET_SECONDS: Final = 0.01
_MIN_BUDGET_SECONDS: Final = 0.003
"""The budget that is needed to begin a preference. It pays for one late write."""


class FollowerChoice:
    """The choice between the followers `first` and `second`, for all groups in which they follow this server."""

    def __init__(self, first: int, second: int) -> None:
        self.first = first
        self.second = second
        self._preferred = 0
        self._preferred_until = float("-inf")
        self._budget_seconds = _MAX_BUDGET_SECONDS
        # The mean duration of a race in the last complete comparison.
        self._mean_race_seconds = 0.0
        # The current comparison: its races so far, their total duration, and how many of them `first` has won.
        self._races = 0
        self._total_race_seconds = 0.0
        self._wins_of_first = 0

    def preferred(self, now: float) -> int:
        """Return the member ID of the preferred follower, or 0 while the two are being compared."""
        return self._preferred if now < self._preferred_until else 0

    def other_than(self, member_id: int) -> int:
        return self.second if member_id == self.first else self.first

    def record_race(self, winner: int, seconds: float, now: float) -> None:
        """Record that `winner` was the first to acknowledge a write, `seconds` after it was sent to both."""
        if seconds > ACK_WAIT_SECONDS:
            return
        self._update_budget(0.0)
        self._races += 1
        self._total_race_seconds += seconds
        if winner == self.first:
            self._wins_of_first += 1
        if self._races == RACES:
            self._finish_comparison(now)

    def record_write(self, seconds: float) -> None:
        """Record that a write was acknowledged `seconds` after it was sent to the preferred follower alone."""
        # Anything longer is a stall of this process, which kept the timer from running and would delay a race too.
        self._update_budget(min(seconds, ACK_WAIT_SECONDS) - self._mean_race_seconds)
        if self._budget_seconds < 0:
            self._preferred = 0

    def record_failure(self) -> None:
        """Record that the preferred follower has not acknowledged a write within ACK_WAIT_SECONDS."""
        self._update_budget(ACK_WAIT_SECONDS)
        self._preferred = 0

    def _update_budget(self, delay_seconds: float) -> None:
        """Account for a write that took `delay_seconds` longer than a race. A negative delay is a gain."""
        budget = self._budget_seconds + TOLERATED_SLOWDOWN * self._mean_race_seconds - delay_seconds
        self._budget_seconds = min(budget, _MAX_BUDGET_SECONDS)

    def _finish_comparison(self, now: float) -> None:
        self._mean_race_seconds = self._total_race_seconds / RACES
        if self._budget_seconds >= _MIN_BUDGET_SECONDS:
            self._preferred = self.first if 2 * self._wins_of_first > RACES else self.second
            self._preferred_until = now + PREFERENCE_SECONDS
        self._races = self._wins_of_first = 0
        self._total_race_seconds = 0.0
