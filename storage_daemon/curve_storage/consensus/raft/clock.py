"""A member's sense of time, shared by all parts of its core: it never goes back."""

from __future__ import annotations

from typing import Final

NEVER: Final = float("inf")


class RaftClock:
    """now: seconds, as the host last gave them. Stamps are the same in nanoseconds: a leader puts them on its messages,
    and answers bring them back."""

    __slots__ = ("last_stamp", "now")

    def __init__(self, now: float) -> None:
        self.now = now
        self.last_stamp = 0

    def advance(self, now: float) -> None:
        if now > self.now:
            self.now = now

    def stamp(self) -> int:
        """The present; never smaller than an earlier one."""
        stamp = int(self.now * 1e9)
        if stamp > self.last_stamp:
            self.last_stamp = stamp
        return self.last_stamp

    def later_stamp(self) -> int:
        """Greater than every earlier one: answers to older messages cannot be taken for answers to this."""
        self.last_stamp = max(int(self.now * 1e9), self.last_stamp + 1)
        return self.last_stamp
