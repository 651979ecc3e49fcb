"""Detect a leader whose own disk is slowing down its group.

The leader repeatedly measures how long its last entry takes to become durable locally, and how long a quorum of the
other members takes. If its disk is far slower, it applies committed entries late and all clients wait. If all disks are
equally slow, nothing is detected, because no other leader would do better.
"""

from typing import Final

from curve_storage.consensus.config import RaftConfig
from curve_storage.consensus.raft.clock import RaftClock
from curve_storage.consensus.raft.log import RaftLog

_GRACE_TIMEOUTS: Final = 2.0
"""The disk never counts as slow before an entry has waited for this many election timeouts."""
_SLOWDOWN_FACTOR: Final = 4.0
"""The leader's disk counts as slow if it takes this many times as long to store an entry as a quorum of followers."""


class SlowDiskDetector:
    """Compares the latency of the leader's disk with that of a quorum of followers."""

    __slots__ = ("_index", "_quorum_took", "_since", "clock", "grace_seconds", "log")

    def __init__(self, config: RaftConfig, clock: RaftClock, log: RaftLog) -> None:
        self.clock = clock
        self.log = log
        self.grace_seconds = _GRACE_TIMEOUTS * config.election_timeout
        self._index = 0
        """The index of the entry being timed."""
        self._since = 0.0
        self._quorum_took = 0.0
        """Seconds that the quorum took to commit that entry, or 0 if it has not yet."""

    def begin(self) -> None:
        self._index = 0

    def check_slow(self) -> bool:
        """Update the measurement and return whether the local disk is too slow. Called at each heartbeat."""
        log = self.log
        now = self.clock.now
        if log.persisted >= self._index:
            # The timed entry is durable, so start to time the newest one.
            self._index = log.last
            self._since = now
            self._quorum_took = 0.0
            return False
        took = now - self._since
        if not self._quorum_took and log.commit >= self._index:
            self._quorum_took = took
        return bool(self._quorum_took) and took > max(self.grace_seconds, _SLOWDOWN_FACTOR * self._quorum_took)
