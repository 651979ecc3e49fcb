"""A leader hands over: it brings one voter up to date and tells it to campaign at once, past every lease.

It leads on until the voter has what was there at the beginning: one whose disk hangs never has it, and must not hold
clients up. Only what came since is waited for.
"""

from __future__ import annotations

from curve_storage.consensus.config import RaftConfig
from curve_storage.consensus.raft.clock import NEVER, RaftClock
from curve_storage.consensus.raft.log import RaftLog
from curve_storage.consensus.raft.messages import TIMEOUT_NOW
from curve_storage.consensus.raft.outbox import Outbox
from curve_storage.consensus.raft.replication import Replication


class Transfer:
    """to: who is to lead next, 0 when no transfer is under way; it is given up at `deadline`. closed: nothing new is
    taken any more."""

    __slots__ = ("_goal", "clock", "closed", "config", "deadline", "log", "out", "replication", "to")

    def __init__(
        self, config: RaftConfig, clock: RaftClock, log: RaftLog, out: Outbox, replication: Replication
    ) -> None:
        self.config = config
        self.clock = clock
        self.log = log
        self.out = out
        self.replication = replication
        self.to = 0
        self.deadline = NEVER
        self.closed = False
        self._goal = 0

    def begin(self, to: int) -> None:
        self.to = to
        self.deadline = self.clock.now + self.config.election_timeout
        self._goal = self.log.last
        self.replication.replicate(to, self.replication.progress[to])

    def closes(self) -> bool:
        """True once, when the successor has come near enough."""
        progress = self.replication.progress.get(self.to)
        if self.closed or progress is None or progress.match < self._goal:
            return False
        self.closed = True
        self.deadline = self.clock.now + self.config.election_timeout
        return True

    def push(self) -> None:
        """Tells the successor, once it has the whole log."""
        progress = self.replication.progress.get(self.to)
        if self.closed and progress is not None and progress.match == self.log.last:
            self.out.send(TIMEOUT_NOW, self.to, self.log.last, self.log.last_term, stamp=int(self.deadline * 1e9))

    def end(self) -> None:
        self.to = 0
        self.deadline = NEVER
        self.closed = False
