"""Build the `Ready` that reports what has changed in a Raft core since the host last polled it.

The core performs no I/O. Its *host*, the code that runs it, receives a `Ready` with the messages to send, the term,
vote and entries to persist, the committed entries to apply and the reads to answer. Each item is handed out only once.
A `Ready` with something to persist has a number, with which the host later reports that it is durable.
"""

from curve_storage.consensus.api import Membership, Role
from curve_storage.consensus.config import RaftConfig
from curve_storage.consensus.raft.leader import Leadership
from curve_storage.consensus.raft.log import RaftLog
from curve_storage.consensus.raft.messages import Ready, RoleChange
from curve_storage.consensus.raft.outbox import Outbox


class ReadyBuilder:
    """Collects pending work for the host from all components of a Raft core."""

    __slots__ = (
        "_leader", "_membership", "_number", "_role", "_term", "config", "hold_apply", "log", "out", "paused",
        "prefetching", "reads", "replication",
    )  # fmt: skip

    def __init__(self, config: RaftConfig, log: RaftLog, out: Outbox, leadership: Leadership) -> None:
        self.config = config
        self.log = log
        self.out = out
        self.reads = leadership.reads
        self.replication = leadership.replication
        self.hold_apply = False
        """Whether applying entries is suspended because a snapshot is being installed or the replica needs an upgrade.
        """
        self.paused = False
        """Whether applying is briefly suspended at the state machine's request."""
        self.prefetching = False
        """Whether applying is suspended while the state machine reads from the disk what the next entries need."""
        # The number of the last `Ready` that had something to persist.
        self._number = 0
        # The role, term, leader and membership that were last reported to the host.
        self._role: Role | None = None
        self._term = self._leader = 0
        self._membership: Membership | None = None

    def collect(self, role: Role, leader: int) -> Ready | None:
        """Take everything that the host has not seen yet, or return None if there is nothing."""
        log = self.log
        out = self.out
        reads = self.reads
        replication = self.replication
        membership = log.membership
        # There is something to persist if the term or vote has changed, or if entries have not been handed out yet.
        must_save = out.changed or log.unstable <= log.last
        must_apply = log.applicable and not (self.hold_apply or self.paused or self.prefetching)
        same_role = role is self._role and out.term == self._term and leader == self._leader
        if (
            same_role
            and not must_save
            and not must_apply
            and not out.messages
            and not reads.done
            and not reads.failed
            and membership is self._membership
            and not replication.snapshots
        ):
            return None
        result = Ready()
        if must_save:
            self._number += 1
            result.number = self._number
            if out.changed:
                result.hard_state = out.take_hard_state(self._number)
            result.entries = log.take_unstable(self._number)
        if out.messages:
            result.messages = out.messages
            out.messages = []
        if must_apply:
            result.committed = log.take_committed(self.config.max_apply_bytes, self.config.max_apply_entries)
        if reads.done:
            result.reads = reads.done
            reads.done = []
        if reads.failed:
            result.failed_reads = reads.failed
            reads.failed = []
        if not same_role:
            self._role = role
            self._term = out.term
            self._leader = leader
            result.role = RoleChange(role, out.term, leader)
        if membership is not self._membership:
            self._membership = result.membership = membership
        if replication.snapshots:
            result.snapshots = replication.snapshots
            replication.snapshots = []
        return result
