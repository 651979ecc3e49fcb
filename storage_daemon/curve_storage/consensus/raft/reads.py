"""Linearizable reads: the leader's lease, and read-index where there is none.

Both rest on the newest stamp that a quorum has answered (raft_replication): a lease lasts from there, a read registered
before it may be served. Reads registered together wait for the same round of heartbeats.
"""

from __future__ import annotations

from collections import deque

from curve_storage.consensus.config import RaftConfig
from curve_storage.consensus.raft.clock import RaftClock
from curve_storage.consensus.raft.log import RaftLog
from curve_storage.consensus.raft.quorum import quorum_value
from curve_storage.consensus.raft.replication import ALWAYS, Replication


class Reads:
    __slots__ = (
        "clock", "confirmed", "done", "early", "failed", "full", "lease", "lease_floor", "log", "number", "part",
        "replication", "round_due", "unconfirmed",
    )  # fmt: skip

    def __init__(self, config: RaftConfig, clock: RaftClock, log: RaftLog, replication: Replication) -> None:
        self.clock = clock
        self.log = log
        self.replication = replication
        self.part = 1 - config.drift
        self.full = int(config.lease * 1e9)
        self.lease = int(self.full * self.part)
        """Nanoseconds."""
        self.lease_floor = 0
        """Only answers to messages sent after this stamp count for the lease."""
        self.number = 0
        self.early: list[int] = []
        """Numbers of reads that wait for this leader's first entry."""
        self.unconfirmed: deque[tuple[int, int, int]] = deque()
        """(stamp, commit index, number) waiting for a quorum."""
        self.confirmed: deque[tuple[int, int]] = deque()
        """(index, number) waiting to be applied."""
        self.round_due = False
        """Heartbeats are to be sent for the reads that were registered last."""
        self.done: list[int] = []
        self.failed: list[int] = []

    # --- the lease -------------------------------------------------------------------------------------------------

    def no_lease_before(self, stamp: int) -> None:
        """Answers to anything sent up to `stamp` no longer count."""
        if stamp > self.lease_floor:
            self.lease_floor = stamp

    def lease_until(self, alone: float) -> float:
        """End of the lease on this process' monotonic clock; in the past when there is none. `alone`: its end where
        the leader is the only voter."""
        end = quorum_value(self.log.membership, self._given)
        return alone if end >= ALWAYS else end / 1e9

    def _given(self, node: int) -> int:
        """End of the lease that a member has given (ns). It may have another setting than the leader, while that is
        changed one chunkserver after the other: the shorter one counts."""
        if node == self.replication.out.node:
            return ALWAYS
        progress = self.replication.progress.get(node)
        if progress is None or progress.stamp <= self.lease_floor:
            return 0
        given = progress.lease
        return progress.stamp + (int(given * self.part) if 0 < given < self.full else self.lease)

    # --- read-index --------------------------------------------------------------------------------------------------

    def register(self) -> int:
        """A new read; its number comes back in `done` or `failed`."""
        self.number += 1
        if self.log.commit < self.replication.term_start:
            self.early.append(self.number)
        else:
            self._await_quorum(self.number)
        return self.number

    def _await_quorum(self, number: int) -> None:
        if not self.round_due:
            # A stamp of its own: answers to anything sent before do not confirm these reads.
            self.clock.later_stamp()
            self.round_due = True
        self.unconfirmed.append((self.clock.last_stamp, self.log.commit, number))
        if self.replication.quorum_stamp() >= ALWAYS:
            self.confirm()

    def start_early(self) -> None:
        """This leader's first entry is committed: now its commit index is the group's."""
        early, self.early = self.early, []
        for number in early:
            self._await_quorum(number)

    def confirm(self) -> None:
        """A quorum has answered a newer message."""
        waiting = self.unconfirmed
        stamp = self.replication.quorum_stamp()
        while waiting and waiting[0][0] <= stamp:
            _, index, number = waiting.popleft()
            if self.log.applied >= index:
                self.done.append(number)
            else:
                self.confirmed.append((index, number))

    def serve_applied(self) -> None:
        waiting = self.confirmed
        while waiting and waiting[0][0] <= self.log.applied:
            self.done.append(waiting.popleft()[1])

    def fail(self) -> None:
        """Leadership is lost."""
        self.failed.extend(number for _, _, number in self.unconfirmed)
        self.failed.extend(number for _, number in self.confirmed)
        self.failed.extend(self.early)
        self.unconfirmed.clear()
        self.confirmed.clear()
        self.early.clear()
        self.round_due = False
