"""Whether a leader's own disk holds its group up.

A race, run again and again: which has the log's present end first, the leader's disk or a quorum without it? A leader
that loses by far applies late what the others have long committed, and everyone waits for it. Where all disks are
equally slow nobody loses by far, and nobody else would do better.
"""

from __future__ import annotations

from typing import Final

from curve_storage.consensus.config import RaftConfig
from curve_storage.consensus.raft.clock import RaftClock
from curve_storage.consensus.raft.log import RaftLog

_PATIENCE: Final = 2.0
"""Election timeouts that a disk has for any entry."""
_BY_FAR: Final = 4.0
"""So many times as long as the quorum took."""


class OwnDisk:
    __slots__ = ("_index", "_quorum_took", "_since", "clock", "log", "patience")

    def __init__(self, config: RaftConfig, clock: RaftClock, log: RaftLog) -> None:
        self.clock = clock
        self.log = log
        self.patience = _PATIENCE * config.election_timeout
        self._index = 0
        """The race is for this entry."""
        self._since = 0.0
        self._quorum_took = 0.0
        """0: it is not there yet."""

    def begin(self) -> None:
        self._index = 0

    def loses(self) -> bool:
        """At every beat of a leader."""
        log, now = self.log, self.clock.now
        if log.persisted >= self._index:
            self._index, self._since, self._quorum_took = log.last, now, 0.0
            return False
        took = now - self._since
        if not self._quorum_took and log.commit >= self._index:
            self._quorum_took = took
        return bool(self._quorum_took) and took > max(self.patience, _BY_FAR * self._quorum_took)
