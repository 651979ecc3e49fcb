"""One member of a Raft group, as a state machine without I/O, timers or threads.

The inputs are `tick`, `step`, `propose`, `read`, `change_members`, `transfer`, `resign`, `persisted`, `applied_to`,
`compact`, `restore` and `leader_lost`. After any of them, `ready` returns what the host must do (see `messages.Ready`).
The *host* is the code that drives this object and performs its I/O. To follow a message, start at `step`.

`Raft` holds the member's role and coordinates these components, each of which depends only on those before it:

- `log`: the entries, the persisted, commit and applied indexes, and the membership in effect.
- `out`: the term, the vote and outgoing messages.
- `follower`: acknowledgements to the leader, and the lease granted to it.
- `election`: the election timer, this member's candidacy, and its votes for others.
- `leadership`: proposals, replication, reads, leadership transfer and membership changes.
- `output`: the changes to report to the host.
- `hibernation`: suspends idle groups until a message, a request or a timeout of the leader's process wakes them.

A *stamp* is the leader's time in nanoseconds, which its messages carry and replies echo. The *lease* is the time after
a message from the leader in which a voter helps to elect no other, so that the leader may serve reads alone.

Before an election, a member asks in a *pre-vote* whether it could win, without raising its term. A *learner* receives
entries but does not vote. In a leadership *transfer*, the leader sends TIMEOUT_NOW to its successor, whose vote
requests then override the lease. Section numbers refer to Ongaro's dissertation on Raft.
"""

import random
from collections.abc import Iterable

from curve_storage.consensus.api import Buffer, Membership, Role
from curve_storage.consensus.config import RaftConfig
from curve_storage.consensus.entry import COMMAND, CONFIG, LogEntry, pack_membership
from curve_storage.consensus.raft.clock import NEVER, RaftClock
from curve_storage.consensus.raft.election import Election
from curve_storage.consensus.raft.follower import Follower
from curve_storage.consensus.raft.hibernation import Hibernation
from curve_storage.consensus.raft.leader import Leadership
from curve_storage.consensus.raft.log import RaftLog
from curve_storage.consensus.raft.messages import (
    APPEND,
    APPEND_REPLY,
    FROM_LEADER,
    HEARTBEAT,
    HEARTBEAT_REPLY,
    HIBERNATE,
    HIBERNATE_REPLY,
    PREVOTE,
    PREVOTE_REPLY,
    RESIGN,
    TIMEOUT_NOW,
    VOTE,
    VOTE_REPLY,
    Message,
    Ready,
    RestoredState,
    Storage,
)
from curve_storage.consensus.raft.outbox import Outbox
from curve_storage.consensus.raft.output import ReadyBuilder
from curve_storage.consensus.raft.progress import Progress
from curve_storage.errors import NotLeader


class Raft:
    """The Raft core of one member of one group. Every `now` argument is in seconds on the monotonic clock."""

    __slots__ = (
        "clock", "config", "deadline", "disk_hangs", "election", "follower", "group", "hibernating", "hibernation",
        "last_tick", "leader", "leadership", "log", "member_id", "out", "output", "role", "voter",
    )  # fmt: skip

    def __init__(
        self,
        member_id: int,
        group: int,
        config: RaftConfig,
        rng: random.Random,
        storage: Storage,
        restored: RestoredState,
        now: float,
    ) -> None:
        self.member_id = member_id
        self.group = group
        self.config = config
        clock = self.clock = RaftClock(now)
        log = self.log = RaftLog(restored, storage, f"group {group}")
        out = self.out = Outbox(member_id, group, restored.term, restored.vote)
        self.follower = Follower(config, clock, log, out)
        self.election = Election(config, rng, clock, log, out)
        self.leadership = Leadership(config, clock, log, out)
        self.hibernation = Hibernation(clock, log, out, self.leadership.replication)
        self.output = ReadyBuilder(config, log, out, self.leadership)

        self.voter = self.election.may_campaign()
        """Whether this member may start an election."""
        self.role = Role.FOLLOWER if self.voter else Role.LEARNER
        self.leader = 0
        """The leader's member ID, or 0 if it is unknown."""
        self.deadline = self.election.start_timer() if self.voter else NEVER
        """The time at which `tick` next has work to do."""
        self.last_tick = now
        self.hibernating = False
        self.disk_hangs = False
        """Whether the local disk is stalled. The member then never campaigns, and leads only if the quorum needs it."""

    # --- status ----------------------------------------------------------------------------------------------------

    @property
    def term(self) -> int:
        return self.out.term

    @property
    def membership(self) -> Membership:
        return self.log.membership

    @property
    def commit(self) -> int:
        return self.log.commit

    @property
    def applied(self) -> int:
        return self.log.applied

    @property
    def persisted_index(self) -> int:
        return self.log.persisted

    @property
    def progress(self) -> dict[int, Progress]:
        """The replication progress of the other members, by member ID. Empty unless this member is the leader."""
        return self.leadership.replication.progress

    @property
    def durable_commit(self) -> int:
        """The highest index that is both committed and durable on this member."""
        return min(self.log.commit, self.log.persisted)

    def membership_at(self, index: int) -> Membership:
        return self.log.membership_at(index)

    def needs_snapshot(self, index: int, term: int) -> bool:
        """Return whether this member needs the Raft snapshot at `index` and `term`, because it lacks that entry."""
        return index > self.log.commit and self.log.term(index) != term

    # --- time ------------------------------------------------------------------------------------------------------

    def tick(self, now: float) -> bool:
        """Run the heartbeat or election timer if it is due, and return whether there may be output."""
        if now - self.last_tick > self.config.pause:
            self._on_process_pause(now)
        self.last_tick = now
        if now < self.deadline:
            return False
        self.clock.advance(now)
        if self.role is Role.LEADER:
            self._on_heartbeat_timer()
        elif self._may_campaign_now():
            self.campaign()
        else:
            self._reset_election_timer()
        return True

    def _may_campaign_now(self) -> bool:
        """Return whether this member starts an election when its election timer expires."""
        # Its vote for itself counts only once it is durable, so the disk must not be stalled, or still be writing the
        # previous term and vote.
        can_persist_vote = not self.disk_hangs and not self.out.saving
        # That vote would also break a longer lease that this member granted before it was restarted.
        return self.voter and can_persist_vote and not self.follower.in_former_lease

    def _on_process_pause(self, now: float) -> None:
        """Handle a pause of the process, during which a new leader may have been elected and messages went unread."""
        self.clock.advance(now)
        # Only replies to messages that are sent from now on may give this member a lease as the leader.
        self.leadership.reads.no_lease_before(self.clock.stamp())
        if self.role is not Role.LEADER and not self.hibernating:
            # The leader's messages may be waiting unread, so the pause is no reason to start an election.
            self.deadline = self.election.postpone()

    def _on_heartbeat_timer(self) -> None:
        """Run the leader's periodic work: step down if the quorum is lost or the disk is slow, else send heartbeats.

        An idle group suspends its heartbeats (hibernates) instead.
        """
        leadership = self.leadership
        if not leadership.has_quorum:
            self._become_follower(self.out.term, 0)
            return
        self.disk_hangs = self.disk_hangs or leadership.slow_disk.check_slow()
        if self.disk_hangs and leadership.has_quorum_without_self:
            self.resign(self.clock.now)
            return
        leadership.check_timeouts()
        if not leadership.idle:
            leadership.replication.send_heartbeats()
        elif leadership.replication.progress:
            self.hibernation.request()
        else:
            # There are no other members that would have to agree.
            self._hibernate()
            return
        # Align the deadline to a common grid, so that the heartbeats of all groups are sent in the same frame.
        interval = leadership.heartbeat_interval
        self.deadline = (self.clock.now // interval + 1) * interval

    # --- messages ----------------------------------------------------------------------------------------------------

    def step(self, message: Message, now: float) -> None:
        """Handle a message from another member that was received at or before `now`."""
        clock = self.clock
        if now > clock.now:
            clock.now = now
        kind = message.kind
        # Any message means that the group is active again, except those with which its members agree to hibernate.
        if self.hibernating and kind != HIBERNATE and kind != HIBERNATE_REPLY:
            self.wake(clock.now)
        if message.term != self.out.term and not self._handle_term_mismatch(message):
            return
        # The most frequent kinds come first.
        if kind == APPEND_REPLY:
            if self.role is Role.LEADER:
                self.leadership.on_append_reply(message)
        elif kind in FROM_LEADER:
            if self.role is not Role.LEADER:
                self._on_leader_message(message)
        elif kind == HEARTBEAT_REPLY:
            if self.role is Role.LEADER:
                self.leadership.on_heartbeat_reply(message)
        elif kind == HIBERNATE_REPLY:
            if self.role is Role.LEADER and not self.hibernating:
                self._on_hibernate_reply(message)
        elif kind == PREVOTE:
            self.election.handle_prevote_request(message, self.in_lease())
        elif kind == VOTE:
            self._on_vote(message)
        elif kind in (PREVOTE_REPLY, VOTE_REPLY):
            self._on_vote_reply(message)
        elif kind == TIMEOUT_NOW:
            self._on_timeout_now(message)
        elif kind == RESIGN and message.src == self.leader:
            self.leader_lost(clock.now, dead=True)

    def _handle_term_mismatch(self, message: Message) -> bool:
        """Handle a message whose term differs from ours, and return whether to process it further (dissertation §3.3).

        A pre-vote does not raise the term (§9.6), and neither does a vote request during a lease (§4.2.3).
        """
        kind = message.kind
        if message.term > self.out.term:
            # These two carry the term in which the candidate would campaign, and which has not begun.
            if kind == PREVOTE or (kind == PREVOTE_REPLY and not message.reject):
                return True
            if kind == VOTE and self.in_lease() and not self.follower.is_transfer_vote(message):
                return False
            self._become_follower(message.term, message.src if kind in FROM_LEADER else 0)
            return True
        if kind in FROM_LEADER:
            # The sender is a stale leader. The reply carries our newer term, which makes it step down.
            self.out.reply(message, APPEND_REPLY, index=0, last=self.log.last, reject=True)
        elif kind == PREVOTE:
            # The request is rejected with our term, from which a lagging candidate learns that its own is outdated.
            self.election.handle_prevote_request(message, self.in_lease())
        return False

    def _on_leader_message(self, message: Message) -> None:
        """Handle an APPEND, HEARTBEAT or HIBERNATE message from the leader of the current term."""
        if self.leader != message.src or self.role is Role.PRE_CANDIDATE or self.role is Role.CANDIDATE:
            self._become_follower(message.term, message.src)
        self.follower.record_leader_contact(message)
        self.deadline = self.election.reset_timer(self.voter)
        if message.kind == APPEND:
            membership = self.log.membership
            self.follower.on_append(message)
            if self.log.membership is not membership:
                self._on_membership()
        elif message.kind == HEARTBEAT:
            self.follower.on_heartbeat(message)
        # The only remaining kind is HIBERNATE.
        elif self.hibernation.handle_request(message):
            self._hibernate()
        else:
            # This member has not agreed to hibernate, so it stays awake even if it had agreed to an earlier request.
            self.hibernating = False

    def _on_hibernate_reply(self, message: Message) -> None:
        progress = self.leadership.record_reply(message)
        if progress is not None and self.hibernation.record_reply(message, progress) and self.leadership.idle:
            self._hibernate()

    def _on_timeout_now(self, message: Message) -> None:
        """Handle the leader's request to take over, unless that leader or its transfer is obsolete."""
        if self.leader != message.src or not self.follower.is_transfer_current(message):
            return
        if self.disk_hangs:
            # Decline explicitly, so that the leader need not wait for the transfer to time out.
            self.out.send(VOTE_REPLY, message.src, reject=True)
        else:
            self.campaign(transfer_deadline=message.transfer_deadline)

    def _on_vote(self, message: Message) -> None:
        vote = self.out.vote
        # A member repeats the vote that it has given, and gives a new one only while it knows no leader in this term.
        is_vote_available = vote == message.src or (vote == 0 and self.leader == 0)
        eligible = (
            is_vote_available
            and self.role is not Role.LEADER
            and (not self.in_lease() or self.follower.is_transfer_vote(message))
        )
        if self.election.handle_vote_request(message, eligible):
            # Having voted for another member, this one gives up its own attempt and allows that election time to end.
            if self.role is Role.PRE_CANDIDATE:
                self.role = Role.FOLLOWER
            self._reset_election_timer()

    def _on_vote_reply(self, message: Message) -> None:
        """Count a reply to a vote or pre-vote request, and change the role if it decides the election."""
        election = self.election
        voter = message.src
        is_prevote = message.kind == PREVOTE_REPLY
        if message.reject:
            asking_role = Role.PRE_CANDIDATE if is_prevote else Role.CANDIDATE
            if self.role is Role.LEADER:
                # This is how the target of a leadership transfer declines it (see `_on_timeout_now`).
                self.leadership.on_vote_rejected(voter)
            elif self.role is asking_role and election.record_rejection(voter):
                # So many voters have refused that this member cannot win.
                self.role = Role.FOLLOWER
        elif is_prevote:
            is_for_next_term = message.term == self.out.term + 1
            if self.role is Role.PRE_CANDIDATE and is_for_next_term and election.record_prevote(voter):
                self._become_candidate()
        else:
            # A candidate that has timed out and started a pre-vote can still win the election of its current term.
            is_campaigning = self.out.vote == self.member_id and self.role in (Role.CANDIDATE, Role.PRE_CANDIDATE)
            if is_campaigning and election.record_vote(voter):
                self._become_leader()

    # --- roles -----------------------------------------------------------------------------------------------------

    def campaign(self, *, transfer_deadline: int = 0) -> None:
        """Start an election with a pre-vote (Raft dissertation §9.6).

        For a leadership transfer, `transfer_deadline` is that of the old leader's TIMEOUT_NOW message, and the
        pre-vote is skipped. Otherwise it is 0.
        """
        if not self.election.may_campaign():
            # This member's removal may have been committed in the meantime.
            self._on_membership()
            return
        self.hibernating = False
        self.leader = 0
        self.election.transfer_deadline = transfer_deadline
        if transfer_deadline:
            self._become_candidate()
            return
        self.role = Role.PRE_CANDIDATE
        self.deadline = self.election.request_votes(PREVOTE)
        if self.election.record_prevote(self.member_id):
            self._become_candidate()

    def _become_candidate(self) -> None:
        """Become a candidate in the next term. Requests are sent only once its own vote is durable."""
        self.role = Role.CANDIDATE
        self.out.set_term(self.out.term + 1, self.member_id)
        # What this member has verified and acknowledged applied only to the leader of the previous term.
        self.follower.reset_replication()
        self.deadline = self.election.request_votes(VOTE)

    def _become_leader(self) -> None:
        self.role = Role.LEADER
        self.leader = self.member_id
        self.leadership.begin()
        self.deadline = self.clock.now

    def _become_follower(self, term: int, leader: int) -> None:
        """Become or remain a follower of `leader` (0 if unknown) in `term`."""
        if term > self.out.term or leader != self.leader:
            if term > self.out.term:
                self.out.set_term(term, 0)
            self.leader = leader
            self.follower.reset_replication()
        if self.role is Role.LEADER:
            self.leadership.end()
            # The leader may have removed itself from the group.
            self.voter = self.election.may_campaign()
        self.role = Role.FOLLOWER if self.voter else Role.LEARNER
        self.hibernating = False
        self._reset_election_timer()

    def _reset_election_timer(self) -> None:
        """Restart the election timer with a new random timeout."""
        self.deadline = self.election.reset_timer(self.voter)

    def _on_membership(self) -> None:
        """Update this member's role after a received entry, a truncation or a snapshot changed the membership."""
        self.voter = self.election.may_campaign()
        if self.role is Role.LEADER:
            self.leadership.replication.sync_members()
        elif self.role is Role.LEARNER or not self.voter:
            self.role = Role.FOLLOWER if self.voter else Role.LEARNER
            self._reset_election_timer()

    def in_lease(self) -> bool:
        """Return whether a leader's lease may be running, during which this member must not help elect another."""
        # Without heartbeats, the time since the leader's last message says nothing. `wake` restarts the lease.
        if self.hibernating:
            return True
        if self.role is Role.LEADER:
            # A leader counts from the send time of the newest message that a quorum has acknowledged.
            return self.leadership.replication.quorum_stamp() / 1e9 + self.config.lease > self.clock.now
        return self.follower.in_lease

    def set_disk_stalled(self, hangs: bool, now: float) -> None:
        """Record whether the disk that this member shares with the other groups of its process is stalled."""
        self.disk_hangs = hangs
        if hangs and self.role is Role.LEADER:
            self.wake(now)

    def leader_lost(self, now: float, *, dead: bool) -> None:
        """Campaign earlier because the leader's process is gone or seems to be.

        If `dead` is true, the leader has resigned or its process has restarted, so it serves no more reads and its
        lease is void. Otherwise it is only unreachable, and the lease is still honoured.
        """
        self.clock.advance(now)
        if self.role is Role.LEADER or not self.voter:
            return
        if dead:
            # A contact infinitely long ago ends the lease.
            self.follower.contact = -NEVER
            self.leader = 0
        self.hibernating = False
        self.deadline = self.election.hasten(max(self.follower.contact + self.config.lease, now))

    def resign(self, now: float) -> None:
        """Step down immediately and let the followers elect a leader without waiting for the lease to expire."""
        self.clock.advance(now)
        if self.role is not Role.LEADER:
            return
        for member_id in self.leadership.replication.progress:
            self.out.send(RESIGN, member_id)
        self._become_follower(self.out.term, 0)
        # Delay this member's own candidacy, so that another member wins.
        if self.voter:
            self.deadline = self.election.defer_to_others()

    # --- clients -----------------------------------------------------------------------------------------------------

    def _require_leader(self, now: float, action: str) -> Leadership:
        """Return the leader's state, or raise NotLeader("only the leader <action>") on any other member."""
        self.clock.advance(now)
        if self.role is not Role.LEADER:
            raise NotLeader(f"only the leader {action}", leader=str(self.leader or ""), where=self.log.where)
        return self.leadership

    def propose(self, commands: Iterable[tuple[bytes, Buffer]], now: float) -> int:
        """Append the commands to the log and return the index of the first one. Raises NotLeader."""
        leadership = self._require_leader(now, "takes proposals")
        if self.hibernating and not leadership.transfer.to:
            self.wake(now)
        return leadership.propose(commands)

    def read(self, now: float) -> int:
        """Register a linearizable read and return its ID, which later appears in `Ready.reads` or `Ready.failed_reads`.

        Raises NotLeader.
        """
        leadership = self._require_leader(now, "serves reads")
        self.wake(now)
        return leadership.read()

    def lease_valid(self, now: float) -> bool:
        """Return whether the leader lease allows a read from applied state at `now`."""
        pause = self.config.pause
        # After a long gap since the last tick, the process may have been paused, and `tick` must handle that first.
        if self.role is not Role.LEADER or self.hibernating or now - self.last_tick > pause:
            return False
        # A sole voter has no replies that renew its lease, so its ticks do.
        return self.leadership.may_read(now, single_voter_expiry=self.last_tick + pause)

    def change_members(self, voters: tuple[int, ...], now: float) -> None:
        """Start changing the group to exactly these voters. Raises NotLeader, FailedPrecondition or InvalidArgument."""
        leadership = self._require_leader(now, "changes members")
        if leadership.change.start(voters):
            self.wake(now)
            leadership.drive_change()

    def transfer(self, to: int, now: float) -> None:
        """Start transferring leadership to the voter `to` (dissertation §3.10).

        Proposals and lease reads are refused in the final phase. The transfer is aborted if a phase takes longer than
        an election timeout. Raises NotLeader or FailedPrecondition.
        """
        if self._require_leader(now, "can transfer leadership").start_transfer(to):
            self.wake(now)

    def rescue(self, *, term: int, epoch: int, commands: Iterable[tuple[bytes, Buffer]], now: float) -> None:
        """Make this member the only voter, with all the entries that it has, without the consent of a quorum.

        This breaks Raft's guarantee: entries that only the other members have are lost, even if they were committed.
        The caller must ensure that those can never form a quorum again, and that none of them has reached `term`.

        `commands` are applied before any request is served. They precede the membership in the log, so that a crash
        cannot leave it without them.
        """
        self.clock.advance(now)
        log = self.log
        term = max(term, self.out.term + 1)
        self._become_follower(term, 0)
        for header, payload in commands:
            log.append(LogEntry(log.last + 1, term, COMMAND, header, payload))
        alone = Membership(voters=(self.member_id,), epoch=epoch)
        log.append(LogEntry(log.last + 1, term, CONFIG, pack_membership(alone)))
        self._on_membership()
        self.campaign()

    # --- hibernation -------------------------------------------------------------------------------------------------

    def _hibernate(self) -> None:
        self.hibernating = True
        self.deadline = NEVER

    def wake(self, now: float, contact: float | None = None) -> None:
        """Resume the heartbeats and timers of a group that was hibernating because it was idle.

        `contact` is when the leader's process was last seen, and defaults to `now`.
        """
        self.clock.advance(now)
        if not self.hibernating:
            return
        self.hibernating = False
        self.last_tick = now
        if self.role is Role.LEADER:
            self.leadership.wake()
            self.deadline = now
        else:
            self.follower.contact = now if contact is None else contact
            self._reset_election_timer()
            if contact is not None:
                # The silence since `contact` already counts towards the election timeout.
                self.deadline = self.election.advance(now - contact)

    # --- the host ----------------------------------------------------------------------------------------------------

    def ready(self) -> Ready | None:
        """Return the messages to send and the entries to persist or apply since the previous call, or None if idle."""
        if self.role is Role.LEADER:
            leadership = self.leadership
            # `commit` returns False if it has committed this leader's own removal.
            if leadership.commit_due and not leadership.commit():
                leadership.broadcast_final_commit()
                self.resign(self.clock.now)
            elif leadership.send_due:
                leadership.replicate()
        return self.output.collect(self.role, self.leader)

    def persisted(self, number: int) -> None:
        """Record that the entries, term and vote of every `Ready` batch up to `number` are now durable on disk."""
        if self.log.persist(number):
            self.leadership.commit_due = True
        has_saved_vote = self.out.saving and self.out.persisted(number)
        # A candidate's vote for itself counts only once it is durable.
        if has_saved_vote and self.role is Role.CANDIDATE and self.election.record_vote(self.member_id):
            self._become_leader()
        if self.follower.ack_due and self.leader:
            self.follower.acknowledge(self.leader)

    def applied_to(self, index: int) -> None:
        """Record that the host has applied all entries up to `index`."""
        log = self.log
        if index <= log.applied:
            return
        log.applied = index
        reads = self.leadership.reads
        if reads.confirmed:
            reads.serve_applied()
        if log.trim_due:
            # Drop applied, durable entries from memory. While its memory allows, a leader keeps those that a follower
            # still lacks.
            drop_up_to = index if index < log.persisted else log.persisted
            if self.role is Role.LEADER and log.bytes <= self.config.window_bytes:
                drop_up_to = self.leadership.replication.trimmable(drop_up_to)
            log.trim(drop_up_to)

    def compact(self, index: int) -> None:
        """Record that the write-ahead log has discarded the entries up to `index`, all of which are applied."""
        self.log.compact(index)

    def restore(self, index: int, term: int, membership: Membership, now: float) -> None:
        """Reset the log to a snapshot at `index` that is durable in both the write-ahead log and the state machine."""
        self.clock.advance(now)
        self.log.reset(index, term, membership)
        self.follower.reset_replication()
        self._on_membership()

    def snapshot_done(self, member_id: int, index: int, now: float) -> None:
        """Record that a member has installed a snapshot up to `index`, or that the transfer failed if `index` is 0."""
        self.clock.advance(now)
        if self.role is Role.LEADER:
            self.leadership.snapshot_done(member_id, index)

    def snapshot_progress(self, member_id: int, now: float) -> None:
        """Record that a member has received another piece of its snapshot, so that it does not count as stuck."""
        if progress := self.leadership.replication.progress.get(member_id):
            progress.active = progress.advanced = now
