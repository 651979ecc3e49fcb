"""The monotonic time that all components of one Raft core share."""

from typing import Final

NEVER: Final = float("inf")


class RaftClock:
    """The current time as the Raft algorithm sees it: the latest value passed in. It never goes backwards.

    `now` is in seconds. A stamp is the same time in nanoseconds: the leader puts one on each message, and the reply
    echoes it.
    """

    __slots__ = ("last_stamp", "now")

    def __init__(self, now: float) -> None:
        self.now = now
        self.last_stamp = 0

    def advance(self, now: float) -> None:
        if now > self.now:
            self.now = now

    def stamp(self) -> int:
        """Return the current time in nanoseconds to put on a leader's message. Results never decrease."""
        stamp = int(self.now * 1e9)
        if stamp > self.last_stamp:
            self.last_stamp = stamp
        return self.last_stamp

    def later_stamp(self) -> int:
        """Return a timestamp in nanoseconds above all earlier ones, to tell replies to older messages apart."""
        self.last_stamp = max(int(self.now * 1e9), self.last_stamp + 1)
        return self.last_stamp
