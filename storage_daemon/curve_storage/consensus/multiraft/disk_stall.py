"""Move leaderships away from a process whose disk is slow or hung.

All groups of a process share the write-ahead log, so the first leader that detects a slow disk (see `raft.slow_disk`)
speaks for all of them. Each leader resigns if the other members form a quorum, and no member campaigns until the disk
has kept up for a probation period.

A group's `raft` is its *core*, which runs the Raft algorithm. It is None while the replica is damaged.
"""

from collections.abc import Collection
from typing import Final

from curve_storage.consensus.config import RaftConfig
from curve_storage.consensus.multiraft.group import Group
from curve_storage.consensus.wal.appender import WalBatch
from curve_storage.telemetry import logs

_SLOW_WRITE_TIMEOUTS: Final = 0.5
"""A WAL write that takes longer than this many election timeouts shows that a stalled disk has not recovered yet."""
_PROBATION_TIMEOUTS: Final = 5.0
"""Election timeouts without a slow write after which the disk counts as healthy again."""

log: Final = logs.get("consensus.disk")


class DiskStall:
    """Tracks whether the shared disk is stalled, and propagates that to all Raft cores."""

    def __init__(self, config: RaftConfig) -> None:
        self.hangs = False
        """Whether the disk counts as stalled."""
        self.writing: WalBatch | None = None
        """The WAL batch that is being written, if any."""
        self._slow = _SLOW_WRITE_TIMEOUTS * config.election_timeout
        self._probation = _PROBATION_TIMEOUTS * config.election_timeout
        # When a write was last seen to be slow, or the stall began.
        self._slow_at = 0.0
        # The batch that `watch` saw being written at its last call, and since when it has seen that batch.
        self._seen: WalBatch | None = None
        self._since = 0.0

    def begin(self, groups: Collection[Group], now: float) -> float:
        """Mark the disk as stalled in all Raft groups, so that they give up leadership and stop campaigning.

        Returns `now`, the time at which the groups must next be ticked.
        """
        self.hangs = True
        self._slow_at = self._since = now
        log.warning(
            "the local disk is much slower than those of the other Raft members; giving up leaderships",
            hint="Check for a hung or failing disk: see dmesg and the metric curve_raft_log_sync_seconds",
        )
        self._notify_groups(groups, now)
        return now

    def watch(self, groups: Collection[Group], now: float) -> None:
        """Declare a stalled disk healthy again once no WAL write has been slow for five election timeouts.

        The engine calls this at each tick while `hangs` is set.
        """
        if self.writing is not self._seen:
            self._seen = self.writing
            self._since = now
        elif self.writing is not None and now - self._since > self._slow:
            self._slow_at = now
        if now - self._slow_at > self._probation:
            self.hangs = False
            log.info("the local disk has recovered; replicas on it may become Raft leaders again")
            self._notify_groups(groups, now)

    def _notify_groups(self, groups: Collection[Group], now: float) -> None:
        for group in groups:
            if group.raft is not None:
                group.raft.set_disk_stalled(self.hangs, now)
