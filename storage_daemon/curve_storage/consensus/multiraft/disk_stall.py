"""A disk that hangs concerns every group of its process: they share its log.

The first leader that its disk holds up (raft_pace) speaks for all: every leadership goes to members on other disks
where there are enough of them, and none is taken back until the disk has kept up for a while.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from curve_storage.consensus.config import RaftConfig
from curve_storage.consensus.multiraft.group import Group
from curve_storage.consensus.wal.appender import Batch
from curve_storage.telemetry import logs

_SLOW: Final = 0.5
_PROBATION: Final = 5.0
"""Both in election timeouts: a write longer than the first begins the second anew."""

log: Final = logs.get("consensus.disk")


class Stall:
    def __init__(self, config: RaftConfig) -> None:
        self.hangs = False
        self.writing: Batch | None = None
        """What is on its way to the disk."""
        self._slow = _SLOW * config.election_timeout
        self._probation = _PROBATION * config.election_timeout
        self._slow_at = 0.0
        self._seen: Batch | None = None
        self._since = 0.0

    def begin(self, groups: Collection[Group], now: float) -> float:
        """Returns when the groups are to be ticked: now."""
        self.hangs = True
        self._slow_at = self._since = now
        log.warning(
            "the disk does not keep up with those of the other members: leaderships are given away",
            todo="Look for a disk that hangs or fails: dmesg, curve_raft_log_sync_seconds",
        )
        self._tell(groups, now)
        return now

    def watch(self, groups: Collection[Group], now: float) -> None:
        """While the disk `hangs`."""
        if self.writing is not self._seen:
            self._seen, self._since = self.writing, now
        elif self.writing is not None and now - self._since > self._slow:
            self._slow_at = now
        if now - self._slow_at > self._probation:
            self.hangs = False
            log.info("the disk keeps up again")
            self._tell(groups, now)

    def _tell(self, groups: Collection[Group], now: float) -> None:
        for group in groups:
            if group.raft is not None:
                group.raft.disk_state(self.hangs, now)
