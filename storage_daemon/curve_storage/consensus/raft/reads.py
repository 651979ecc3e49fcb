"""Linearizable reads, using the leader lease (Raft dissertation §6.4.1) or, without a lease, a read index (§6.4).

Both rely on the send time (the stamp) of the newest leader message that a quorum has acknowledged; see `replication`.
The lease runs from that time, and reads registered before it are confirmed. Reads that are registered together share
one round of heartbeats.

The *lease* is the time for which a quorum has promised to elect no other leader. A read during it needs no messages,
and is not registered here. Any other read passes through these lists:

1. `early`, while a new leader has not committed its first entry (`term_start`), and so does not know the commit index.
2. `unconfirmed`, with the commit index as its *read index*, until a quorum acknowledges a message sent after the read
   arrived. That proves that no other leader had committed anything newer.
3. `confirmed`, until the read index has been applied.
4. `done`, from which the host takes it. If leadership is lost before that, it goes to `failed`.
"""

from collections import deque

from curve_storage.consensus.config import RaftConfig
from curve_storage.consensus.raft.clock import RaftClock
from curve_storage.consensus.raft.log import RaftLog
from curve_storage.consensus.raft.quorum import quorum_value
from curve_storage.consensus.raft.replication import ALWAYS, Replication


class _PendingRead:
    """A read that may proceed once a quorum has acknowledged `stamp` and the log has been applied up to `index`."""

    __slots__ = ("id", "index", "stamp")

    def __init__(self, read_id: int, stamp: int, index: int) -> None:
        self.id = read_id
        self.stamp = stamp
        self.index = index


class LinearizableReads:
    """Computes the leader's lease and tracks pending read-index requests by their IDs."""

    __slots__ = (
        "clock",
        "configured_lease_ns",
        "confirmed",
        "done",
        "drift_factor",
        "early",
        "failed",
        "last_read_id",
        "lease",
        "lease_floor",
        "log",
        "replication",
        "round_due",
        "unconfirmed",
    )  # fmt: skip

    def __init__(self, config: RaftConfig, clock: RaftClock, log: RaftLog, replication: Replication) -> None:
        self.clock = clock
        self.log = log
        self.replication = replication
        self.drift_factor = 1 - config.drift
        self.configured_lease_ns = int(config.lease * 1e9)
        self.lease = int(self.configured_lease_ns * self.drift_factor)
        """The usable lease duration in nanoseconds, after allowing for clock drift."""
        self.lease_floor = 0
        """Only replies to messages sent after this time, in nanoseconds, extend the leader lease.

        It is raised after a pause of the process and after hibernation (an idle period without heartbeats), during
        which another leader may have been elected unnoticed. A leadership transfer raises it to the transfer's
        deadline, because until then the voters may elect the target despite their promise.
        """
        self.last_read_id = 0
        self.early: list[int] = []
        """The reads that wait for this leader's first entry to be committed."""
        self.unconfirmed: deque[_PendingRead] = deque()
        """The reads that wait for a quorum to confirm leadership."""
        self.confirmed: deque[_PendingRead] = deque()
        """The confirmed reads that wait for their index to be applied."""
        self.round_due = False
        """Whether a round of heartbeats must be sent for the most recently registered reads."""
        self.done: list[int] = []
        self.failed: list[int] = []

    # --- the lease -------------------------------------------------------------------------------------------------

    def no_lease_before(self, stamp: int) -> None:
        """Prevent replies to messages sent up to the time `stamp` (nanoseconds) from extending the leader lease."""
        if stamp > self.lease_floor:
            self.lease_floor = stamp

    def lease_until(self, single_voter_expiry: float) -> float:
        """Return when the lease expires, in monotonic seconds. The time is in the past if there is no lease.

        If the leader is the only voter, the result is `single_voter_expiry`.
        """
        end = quorum_value(self.log.membership, self._granted_until)
        return single_voter_expiry if end >= ALWAYS else end / 1e9

    def _granted_until(self, member_id: int) -> int:
        """Return when the lease granted by a member expires, in nanoseconds.

        During a rolling configuration change, the member's lease duration may differ from the leader's. The shorter one
        applies, and 0 means that the member has not reported its own. The leader's grant to itself never expires, which
        the stamp ALWAYS expresses.
        """
        if member_id == self.replication.out.member_id:
            return ALWAYS
        progress = self.replication.progress.get(member_id)
        if progress is None or progress.stamp <= self.lease_floor:
            return 0
        if 0 < progress.lease < self.configured_lease_ns:
            return progress.stamp + int(progress.lease * self.drift_factor)
        return progress.stamp + self.lease

    # --- read-index --------------------------------------------------------------------------------------------------

    def register(self) -> int:
        """Register a linearizable read and return its ID, which later appears in the list `done` or `failed`."""
        self.last_read_id += 1
        if self.log.commit < self.replication.term_start:
            self.early.append(self.last_read_id)
        else:
            self._await_quorum(self.last_read_id)
        return self.last_read_id

    def _await_quorum(self, read_id: int) -> None:
        if not self.round_due:
            # Use a new stamp, so that replies to earlier messages cannot confirm this read. Further reads share the
            # stamp until the round is sent.
            self.clock.later_stamp()
            self.round_due = True
        self.unconfirmed.append(_PendingRead(read_id, self.clock.last_stamp, self.log.commit))
        # The leader is the only voter, so no reply is needed.
        if self.replication.quorum_stamp() >= ALWAYS:
            self.confirm()

    def start_early(self) -> None:
        """Start the reads that waited for the new leader to commit its first entry and learn the commit index."""
        early = self.early
        self.early = []
        for read_id in early:
            self._await_quorum(read_id)

    def confirm(self) -> None:
        """Let pending reads proceed once a quorum has acknowledged a later message, which proves the leadership.

        Each read still waits until the log has been applied up to its read index.
        """
        waiting = self.unconfirmed
        stamp = self.replication.quorum_stamp()
        while waiting and waiting[0].stamp <= stamp:
            read = waiting.popleft()
            if self.log.applied >= read.index:
                self.done.append(read.id)
            else:
                self.confirmed.append(read)

    def serve_applied(self) -> None:
        waiting = self.confirmed
        while waiting and waiting[0].index <= self.log.applied:
            self.done.append(waiting.popleft().id)

    def fail(self) -> None:
        """Fail all pending reads because leadership has been lost."""
        self.failed.extend(read.id for read in self.unconfirmed)
        self.failed.extend(read.id for read in self.confirmed)
        self.failed.extend(self.early)
        self.unconfirmed.clear()
        self.confirmed.clear()
        self.early.clear()
        self.round_due = False
