"""The leader's record of each follower's replication progress."""

from collections import deque
from typing import Final

PROBE: Final = 0
"""The follower's match index is unknown, so only one append is sent at a time."""
REPLICATE: Final = 1
"""Appends are pipelined, up to a limit of messages and bytes in flight."""
SNAPSHOT: Final = 2
"""The follower is receiving a snapshot, so no appends are sent."""


class SentAppend:
    """An append message that the follower has not acknowledged yet. `size` is that of its entries, in bytes."""

    __slots__ = ("last_index", "size")

    def __init__(self, last_index: int, size: int) -> None:
        self.last_index = last_index
        self.size = size


class Progress:
    """How far one follower's log matches the leader's (`match`), what to send next (`next`), and what is in flight."""

    __slots__ = (
        "active",
        "advanced",
        "created_stamp",
        "hibernated",
        "inflight",
        "inflight_bytes",
        "is_probe_paused",
        "lease",
        "match",
        "next",
        "observed_match",
        "stamp",
        "state",
    )  # fmt: skip

    def __init__(self, next_index: int, created_stamp: int = 0) -> None:
        self.created_stamp = created_stamp
        """The leader's time in nanoseconds when it began to track this follower.

        Replies to older messages may come from a replica that has been replaced.
        """
        self.match = 0
        self.next = next_index
        self.state = PROBE
        self.is_probe_paused = False
        """In the state PROBE, whether the next append must wait for a reply or for the next heartbeat."""
        self.stamp = 0
        """The send time of the newest message to which the follower has replied, in nanoseconds on the leader's clock.
        """
        self.lease = 0
        """Nanoseconds for which the follower refuses votes after a message from the leader; 0 means the leader's own
        setting.
        """
        self.active = 0.0
        """When the follower last replied or received a piece of a snapshot."""
        self.advanced = 0.0
        """For a learner, when it last stored entries or a piece of a snapshot."""
        self.observed_match = 0
        """For a learner, the value of `match` at the last progress check."""
        self.inflight: deque[SentAppend] = deque()
        self.inflight_bytes = 0
        self.hibernated = 0
        """The timestamp of the last request to suspend heartbeats (hibernate) to which the follower agreed."""

    def record_sent(self, last: int, size: int) -> None:
        if self.state == PROBE:
            # While probing, `next` changes only when the reply arrives.
            self.is_probe_paused = True
        else:
            self.next = last + 1
            self.inflight.append(SentAppend(last, size))
            self.inflight_bytes += size

    def record_ack(self, index: int) -> bool:
        """Record that the follower's log durably matches up to `index`, and return whether `match` advanced."""
        if index <= self.match:
            return False
        self.match = index
        if self.next <= index:
            self.next = index + 1
        inflight = self.inflight
        while inflight and inflight[0].last_index <= index:
            self.inflight_bytes -= inflight.popleft().size
        if self.state == PROBE:
            self.enter_replicate()
        return True

    def enter_replicate(self) -> None:
        """Enter the state REPLICATE, and continue after the last matching entry."""
        self.state = REPLICATE
        self.is_probe_paused = False
        self.next = self.match + 1
        self._clear()

    def enter_probe(self, next_index: int) -> None:
        """Enter the state PROBE, and try `next_index` next, unless that entry is known to match."""
        self.state = PROBE
        self.is_probe_paused = False
        self.next = max(next_index, self.match + 1)
        self._clear()

    def enter_snapshot(self) -> None:
        """Enter the state SNAPSHOT."""
        self.state = SNAPSHOT
        self.is_probe_paused = False
        self._clear()

    def _clear(self) -> None:
        self.inflight.clear()
        self.inflight_bytes = 0
