"""The leader role: proposals, replication, commitment, reads, leadership transfer and membership changes.

`core.Raft` drives this class while the member is the leader. Most methods only record what has happened and set
`send_due` or `commit_due`. The core calls `replicate` and `commit` later, once for many proposals or replies.

The class connects these components, each of which has its own module:

- `replication` sends entries, and keeps a `Progress` for each follower. Every message carries its send time (a
  *stamp*), which the reply echoes. `term_start` is the index of the no-op with which this leader began.
- `reads` decides when a read may be served. A voter elects no other leader for some time after each message, so the
  stamps that a quorum has echoed give this leader a *lease* in which it reads alone. Without a lease, a read is
  `unconfirmed` until a quorum replies to a later heartbeat. It is `early` while the no-op is not committed.
- `transfer` hands leadership to the member `to`. It is `closed` in its final phase, when the target has almost caught
  up and may be elected at any moment. Proposals and lease reads are then refused.
- `change` computes the steps of a membership change. While both the old and the new voters are needed for a quorum,
  `membership.outgoing` has the old ones.
- `slow_disk` detects that the leader's disk is far slower than those of its followers.

An idle group *hibernates*: it sends no heartbeats until `wake`. "The dissertation" is Diego Ongaro's on Raft.
"""

from collections.abc import Iterable

from curve_storage.consensus.api import Buffer
from curve_storage.consensus.config import RaftConfig
from curve_storage.consensus.entry import COMMAND, CONFIG, NOOP, LogEntry, pack_membership
from curve_storage.consensus.raft.clock import RaftClock
from curve_storage.consensus.raft.leader_transfer import LeaderTransfer
from curve_storage.consensus.raft.log import RaftLog
from curve_storage.consensus.raft.membership import DONE, RUNNING, MembershipChange
from curve_storage.consensus.raft.messages import Message
from curve_storage.consensus.raft.outbox import Outbox
from curve_storage.consensus.raft.progress import SNAPSHOT, Progress
from curve_storage.consensus.raft.quorum import has_quorum, is_voter
from curve_storage.consensus.raft.reads import LinearizableReads
from curve_storage.consensus.raft.replication import Replication
from curve_storage.consensus.raft.slow_disk import SlowDiskDetector
from curve_storage.errors import FailedPrecondition, NotLeader


class Leadership:
    """The state and behaviour of a member while it is the leader."""

    __slots__ = (
        "_config_committed",
        "active_at",
        "change",
        "clock",
        "commit_due",
        "config",
        "log",
        "out",
        "reads",
        "replication",
        "send_due",
        "since",
        "slow_disk",
        "transfer",
    )  # fmt: skip

    def __init__(self, config: RaftConfig, clock: RaftClock, log: RaftLog, out: Outbox) -> None:
        self.config = config
        self.clock = clock
        self.log = log
        self.out = out
        self.replication = Replication(config, clock, log, out)
        self.reads = LinearizableReads(config, clock, log, self.replication)
        self.transfer = LeaderTransfer(config, clock, log, out, self.replication)
        self.change = MembershipChange(config, clock, log, self.replication)
        self.slow_disk = SlowDiskDetector(config, clock, log)
        self.since = clock.now
        """When this member became leader or woke from hibernation. The check-quorum timeout starts no earlier."""
        self.active_at = clock.now
        """When the last request arrived, which determines when the group may hibernate."""
        self.send_due = False
        """Whether there are new entries to replicate, or reads that need a round of heartbeats."""
        self.commit_due = False
        """Whether the commit index may be able to advance."""
        self._config_committed = 0
        """The commit index that `commit` saw last. A membership entry above it has not been handled as committed."""

    # --- begin and end -----------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Start leading by appending a no-op, which allows entries of earlier terms to commit (dissertation §3.6.2)."""
        self.since = self.active_at = self.clock.now
        # Only replies to messages stamped after `lease_floor` give a lease. A transfer sets it to its deadline (see
        # `_advance_transfer`), so one from an earlier term could delay this term's lease. Clearing it is safe, because
        # `record_reply` ignores replies to messages from before now.
        self.reads.lease_floor = 0
        self.replication.begin()
        self._append(NOOP, b"")
        self._config_committed = self.log.commit
        self.change.on_elected()
        self.slow_disk.begin()

    def end(self) -> None:
        """Stop leading: abort any transfer or membership change, and fail pending reads."""
        self.send_due = self.commit_due = False
        self.transfer.end()
        self.reads.fail()
        self.change.on_leadership_lost()
        self.replication.progress.clear()

    def wake(self) -> None:
        """Resume leading after an idle period without heartbeats.

        The lease and the quorum check start afresh. Only replies to new messages give a lease, and the silence during
        hibernation does not count as a lost quorum.
        """
        self.since = self.active_at = self.clock.now
        self.reads.no_lease_before(self.clock.stamp())

    # --- time ------------------------------------------------------------------------------------------------------

    @property
    def has_quorum(self) -> bool:
        """Whether a quorum has replied within the election timeout (check-quorum, dissertation §6.2)."""
        last_contact = max(self.replication.quorum_stamp() / 1e9, self.since)
        return self.clock.now - last_contact < self.config.election_timeout

    @property
    def has_quorum_without_self(self) -> bool:
        """Whether the other responsive members form a quorum, so that this one may resign if its disk hangs."""
        since = self.clock.now - self.config.election_timeout
        responsive = [member_id for member_id, progress in self.replication.progress.items() if progress.active > since]
        return has_quorum(self.log.membership, responsive)

    def check_timeouts(self) -> None:
        """Abort a transfer or membership change that has timed out. Called before each round of heartbeats."""
        if self.clock.now >= self.transfer.deadline:
            self.transfer.end()
        # This abandons a change whose new member (a *learner*, which does not vote yet) is stuck. It returns True
        # whenever the next step may be due, whether or not it has abandoned the change.
        if self.change.check_learners():
            self.drive_change()

    @property
    def idle(self) -> bool:
        """Whether the group may suspend its heartbeats, having no recent requests and no lagging members."""
        after = self.config.hibernate_after
        return after > 0 and self._is_quiet(after)

    @property
    def heartbeat_interval(self) -> float:
        """Seconds between heartbeats. A group without work needs only enough of them to keep its lease."""
        config = self.config
        return config.quiet_heartbeat if config.quiet_heartbeat and self._is_quiet(0.0) else config.heartbeat

    def _is_quiet(self, seconds: float) -> bool:
        """Return whether all members have the whole log, and no request has arrived within the last `seconds`."""
        last = self.log.last
        return (
            self.clock.now - self.active_at > seconds
            and self.log.applied == last
            and not self.transfer.to
            and self.change.state != RUNNING
            and not self.log.membership.outgoing
            and not self.reads.unconfirmed
            and all(progress.match == last for progress in self.replication.progress.values())
        )

    # --- clients -----------------------------------------------------------------------------------------------------

    def propose(self, commands: Iterable[tuple[bytes, Buffer]]) -> int:
        """Append the commands to the leader's Raft log, and return the index of the first one.

        Raises NotLeader in the final phase of a leadership transfer.
        """
        if self.transfer.closed:
            raise NotLeader(
                "this replica is transferring its leadership", leader=str(self.transfer.to), where=self.log.where
            )
        first = index = self.log.last + 1
        term = self.out.term
        entries = []
        for header, payload in commands:
            entries.append(LogEntry(index, term, COMMAND, header, payload))
            index += 1
        if entries:
            self.log.extend(entries)
        self.active_at = self.clock.now
        self.send_due = True
        return first

    def _append(self, kind: int, header: bytes) -> None:
        """Append an internal Raft entry: a no-op or a membership."""
        self.log.append(LogEntry(self.log.last + 1, self.out.term, kind, header))
        self.send_due = True

    def read(self) -> int:
        """Register a read that a quorum must confirm, and return its ID."""
        self.active_at = self.clock.now
        read_id = self.reads.register()
        self.send_due = self.send_due or self.reads.round_due
        return read_id

    def may_read(self, now: float, single_voter_expiry: float) -> bool:
        """Return whether the leader lease allows a read from local state at `now`, without contacting the followers.

        `single_voter_expiry` is the end of the lease if the leader is the only voter, which has no replies to renew it.
        The core derives it from its last tick, so that it notices a pause of the process before the next read.
        """
        # Until its own no-op is applied, the leader's state may lack entries that an earlier leader has committed.
        if self.log.applied < self.replication.term_start or self.transfer.closed:
            return False
        self.active_at = now
        return now < self.reads.lease_until(single_voter_expiry)

    # --- members -----------------------------------------------------------------------------------------------------

    def record_reply(self, message: Message) -> Progress | None:
        """Record that a follower has replied, and to which of the leader's stamps, and return its progress.

        Returns None if the sender is not a member, or if the reply answers a message from before this leader began to
        track it. The member may have been removed and added again since, so that its new replica is empty although the
        old one has acknowledged entries.
        """
        progress = self.replication.progress.get(message.src)
        if progress is None or message.stamp < progress.created_stamp:
            return None
        progress.active = self.clock.now
        if message.stamp > progress.stamp:
            progress.stamp = message.stamp
            if self.reads.unconfirmed:
                self.reads.confirm()
        return progress

    def on_append_reply(self, message: Message) -> None:
        progress = self.record_reply(message)
        if progress is None:
            return
        if message.reject:
            self.replication.after_rejection(message, progress)
            return
        # The follower's lease duration differs from the leader's while a new configuration is rolled out, and the
        # shorter one applies. This is `message.lease_ns`, inlined because it runs for every write.
        progress.lease = message.hint
        if progress.record_ack(message.index):
            self._on_match(message.src)
        self.replication.after_append(message, progress)

    def on_heartbeat_reply(self, message: Message) -> None:
        progress = self.record_reply(message)
        if progress is None:
            return
        progress.lease = message.lease_ns
        if progress.record_ack(message.index):
            self._on_match(message.src)
        self.replication.after_heartbeat(message, progress)

    def _on_match(self, member_id: int) -> None:
        """Handle a higher match index, which may advance the commit index, a transfer or a membership change."""
        self.commit_due = True
        if self.transfer.to == member_id:
            self._advance_transfer()
        if self.change.state == RUNNING and member_id in self.log.membership.learners:
            self.drive_change()

    def snapshot_done(self, member_id: int, index: int) -> None:
        """Resume replication to a member after a snapshot up to `index`, or after a failed transfer if `index` is 0."""
        progress = self.replication.progress.get(member_id)
        if progress is None or progress.state != SNAPSHOT:
            return
        self.replication.after_snapshot(progress, index)
        # Re-evaluate the commit index and any membership change now, because there may be no further reply to trigger
        # that.
        self._on_match(member_id)
        self.replication.replicate(member_id, progress)

    def _advance_transfer(self) -> None:
        """Take the steps of a leadership transfer for which its target has caught up far enough."""
        transfer = self.transfer
        if transfer.try_close():
            # Until the deadline, voters may elect the target despite the lease. Even if the transfer is aborted, only
            # replies to later messages may therefore renew the lease.
            self.reads.no_lease_before(int(transfer.deadline * 1e9) + 1)
        transfer.send_timeout_now()

    def on_vote_rejected(self, member_id: int) -> None:
        """Abort the leadership transfer if its target declines with a vote rejection, as it does if its disk hangs."""
        if self.transfer.to == member_id:
            self.transfer.end()

    def start_transfer(self, to: int) -> bool:
        """Start transferring leadership to `to`. Returns False if it already leads or is already the target.

        Proposals and lease reads are refused once the target has almost caught up.

        Raises:
            FailedPrecondition: The target is not a voter, or another transfer is in progress.
        """
        log = self.log
        transfer = self.transfer
        if transfer.to == to or to == self.out.member_id:
            return False
        if not is_voter(log.membership, to) or to not in self.replication.progress:
            raise FailedPrecondition(
                f"cannot transfer leadership to member {to}: it is not a voter",
                where=log.where,
                todo="Choose a voter of the group",
            )
        if transfer.to:
            raise FailedPrecondition(
                "another leadership transfer is in progress", where=log.where, todo="Retry in a few seconds"
            )
        self.active_at = self.clock.now
        transfer.begin(to)
        self._advance_transfer()
        return True

    def drive_change(self) -> None:
        """Append the next configuration entry of a membership change to the log, if the previous one is committed."""
        membership = self.change.next_step()
        if membership is not None:
            self._append(CONFIG, pack_membership(membership))
            self.replication.sync_members()
            self.active_at = self.clock.now

    # --- output ----------------------------------------------------------------------------------------------------

    def commit(self) -> bool:
        """Advance the commit index, and return whether this member may remain the leader.

        The result is False if the leader's own removal has just been committed (Raft dissertation §4.2.2).
        """
        self.commit_due = False
        if not self.replication.advance_commit():
            return True
        previous = self._config_committed
        self._config_committed = self.log.commit
        if self.reads.early and self.log.commit >= self.replication.term_start:
            self.reads.start_early()
            self.send_due = self.send_due or self.reads.round_due
        # A leader that is being removed keeps leading until the final membership, which lacks it, is committed.
        # `committed_since` tells whether that membership's entry is among those that this call has committed.
        if self.out.member_id not in self.log.membership.voters and self.change.committed_since(previous):
            self.change.state = DONE
            return False
        # A joint membership, which has both the old and the new voters, must be completed whoever has started it.
        if self.change.state == RUNNING or self.log.membership.outgoing:
            self.drive_change()
        return True

    def replicate(self) -> None:
        """Send new entries to all members, and also a heartbeat if reads are waiting for confirmation."""
        beat = self.reads.round_due
        self.send_due = self.reads.round_due = False
        replication = self.replication
        for member_id, progress in replication.progress.items():
            replication.replicate(member_id, progress)
            if beat:
                replication.send_heartbeat(member_id, progress)

    def broadcast_final_commit(self) -> None:
        """Send the commit index to all members before this leader, which has been removed, steps down.

        The message is an append without entries. No further heartbeat will tell them that the removal is committed.
        """
        log = self.log
        for member_id in self.replication.progress:
            self.out.send_append(
                member_id,
                [],
                previous_index=log.last,
                previous_term=log.last_term,
                commit=log.commit,
                stamp=self.clock.stamp(),
            )
