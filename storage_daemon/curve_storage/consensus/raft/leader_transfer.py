"""Leadership transfer (dissertation §3.10): bring one voter up to date, then have it campaign despite the lease.

The leader keeps accepting proposals until the target has all entries that existed when the transfer began. A target
with a hung disk never gets that far, so it cannot block clients. Clients are refused only while the target receives the
remaining entries and holds its election.

The *lease* is the time after each message from the leader during which a voter refuses to help elect another. It lets
the leader answer reads from its own state (*lease reads*).
"""

from curve_storage.consensus.config import RaftConfig
from curve_storage.consensus.raft.clock import NEVER, RaftClock
from curve_storage.consensus.raft.log import RaftLog
from curve_storage.consensus.raft.outbox import Outbox
from curve_storage.consensus.raft.replication import Replication


class LeaderTransfer:
    """The state of a leadership transfer.

    Attributes:
        to: The target's member ID, or 0 if no transfer is in progress.
        deadline: When the transfer is aborted.
        closed: The transfer is in its final phase, in which proposals and lease reads are refused.
    """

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
        """The leader's last index when the transfer began."""

    def begin(self, to: int) -> None:
        self.to = to
        self.deadline = self.clock.now + self.config.election_timeout
        self._goal = self.log.last
        self.replication.replicate(to, self.replication.progress[to])

    def try_close(self) -> bool:
        """Stop accepting proposals if the transfer's target has all entries that existed when the transfer began.

        Returns True only on the call that enters this final phase.
        """
        progress = self.replication.progress.get(self.to)
        if self.closed or progress is None or progress.match < self._goal:
            return False
        self.closed = True
        self.deadline = self.clock.now + self.config.election_timeout
        return True

    def send_timeout_now(self) -> None:
        """Tell the target of a leadership transfer to campaign, once proposals have stopped and it has caught up."""
        progress = self.replication.progress.get(self.to)
        if self.closed and progress is not None and progress.match == self.log.last:
            # The deadline is in nanoseconds. Voters take any later message of this leader as a sign of an abort.
            self.out.send_timeout_now(
                self.to, last=self.log.last, last_term=self.log.last_term, transfer_deadline=int(self.deadline * 1e9)
            )

    def end(self) -> None:
        self.to = 0
        self.deadline = NEVER
        self.closed = False
