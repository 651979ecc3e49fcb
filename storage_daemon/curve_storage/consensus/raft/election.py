"""Leader election with pre-vote: the election timer, vote counting and voting (Raft dissertation §3.4 and §9.6).

A member whose timer expires first asks for *pre-votes*: would the others vote for it in the next term? Only if a quorum
agrees does it raise its term and ask for votes, so a member that has been cut off cannot depose a working leader.

After each message from the leader, a voter refuses both kinds of request for the duration of a *lease*, which lets the
leader serve reads alone. A restart does not end a lease that the member has granted, and `config.former_lease` is the
duration that was configured before it. Only a leadership transfer, which the leader itself requests, overrides a lease.

`core.Raft` calls these methods and changes the member's role according to their results.
"""

import random

from curve_storage.consensus.config import RaftConfig
from curve_storage.consensus.raft.clock import NEVER, RaftClock
from curve_storage.consensus.raft.log import RaftLog
from curve_storage.consensus.raft.messages import PREVOTE, PREVOTE_REPLY, VOTE_REPLY, Message
from curve_storage.consensus.raft.outbox import Outbox
from curve_storage.consensus.raft.quorum import has_quorum, is_voter, lost_quorum


class Election:
    """The election state of one member, both as a candidate and as a voter.

    The methods that set the election timer return its new deadline.
    """

    __slots__ = (
        "can_win", "clock", "config", "due", "granted", "log", "out", "prevotes", "refused", "rng", "transfer_deadline",
    )  # fmt: skip

    def __init__(self, config: RaftConfig, rng: random.Random, clock: RaftClock, log: RaftLog, out: Outbox) -> None:
        self.config = config
        self.rng = rng
        self.clock = clock
        self.log = log
        self.out = out
        self.due = NEVER
        """When this member starts an election unless it receives a message from a leader first."""
        self.prevotes: set[int] = set()
        """The members that granted the latest pre-vote."""
        self.granted: set[int] = set()
        """The members that voted for this one in the current term.

        Votes count for the whole term, even during the next pre-vote, because members with slow disks reply late.
        """
        self.can_win = False
        """Whether this member has requested votes since it started, and has not won that election yet.

        A late vote must not elect it a second time in one term. State machines identify a leadership by its term, and
        a restarted member may have lost entries of that term that its followers have.
        """
        self.refused: set[int] = set()
        """The members that refused the latest request for votes or pre-votes."""
        self.transfer_deadline = 0
        """During a leadership transfer, its deadline in the old leader's nanoseconds; otherwise 0.

        Vote requests that carry it are granted even during the old leader's lease.
        """

    # --- election timer ----------------------------------------------------------------------------------------------

    def start_timer(self) -> float:
        """Set the election timer for a member that has just started."""
        # The deadline that this sets is replaced below. Its only lasting effect is to draw a number from `rng`.
        self.reset_timer(True)
        config = self.config
        now = self.clock.now
        # Campaign as soon as any lease from before the restart has expired. If there is a leader, its heartbeat arrives
        # sooner.
        lease = max(config.lease, config.former_lease)
        self.due = now + lease + config.election_timeout * config.election_spread * self.rng.random()
        log = self.log
        if (log.membership.voters == (self.out.member_id,) and log.config_index <= log.commit) or not self.out.term:
            # No other member can hold a lease: either this one is the only voter of a committed membership, or the
            # group has never had a leader.
            self.due = now + config.heartbeat * self.rng.random()
        return self.due

    def reset_timer(self, voter: bool) -> float:
        """Restart the timer with a full randomized election timeout, or disable it if this member is not a voter."""
        if voter:
            config = self.config
            self.due = self.clock.now + config.election_timeout * (1 + config.election_spread * self.rng.random())
        else:
            self.due = NEVER
        return self.due

    def postpone(self) -> float:
        """Delay an imminent election after a process pause, because messages from the leader may still be unread."""
        heartbeat = self.config.heartbeat
        if self.due < self.clock.now + heartbeat:
            self.due = self.clock.now + heartbeat * (1 + self.rng.random())
        return self.due

    def advance(self, seconds: float) -> float:
        """Shorten the election timer by `seconds`, the time that has already passed without contact with the leader."""
        self.due = max(self.clock.now, self.due - seconds)
        return self.due

    def defer_to_others(self) -> float:
        """Set the election timer to two election timeouts from now, so that other members campaign first."""
        self.due = self.clock.now + 2 * self.config.election_timeout
        return self.due

    def hasten(self, earliest: float) -> float:
        """Shorten the election timer to expire just after `earliest`, because the leader seems to be gone.

        Random jitter avoids split votes.
        """
        self.due = min(self.due, earliest + self.config.heartbeat * self.rng.random())
        return self.due

    # --- requesting votes --------------------------------------------------------------------------------------------

    def may_campaign(self) -> bool:
        """Return whether this member may start an election: it is a voter, or its removal is not committed yet.

        In the latter case the others may need its vote while lacking its last entries, so only it could win (Raft
        dissertation §4.2.2).
        """
        log = self.log
        member_id = self.out.member_id
        if is_voter(log.membership, member_id):
            return True
        return log.config_index > log.commit and is_voter(log.membership_at(log.config_index - 1), member_id)

    def request_votes(self, kind: int) -> float:
        """Request pre-votes for the next term or votes for the current one, and set a short retry timer."""
        # Retry after 15% to 45% of the election timeout. The random part avoids repeated split votes.
        self.due = self.clock.now + self.config.election_timeout * (0.15 + 0.3 * self.rng.random())
        log = self.log
        out = self.out
        term = out.term + 1 if kind == PREVOTE else out.term
        if kind == PREVOTE:
            self.prevotes = {out.member_id}
        else:
            # This member's own vote is counted only once it is durable.
            self.granted = set()
            self.can_win = True
        self.refused = set()
        # During a membership change, a majority of the old voters (`outgoing`) is needed too. Each member is asked
        # once.
        for member_id in dict.fromkeys((*log.membership.voters, *log.membership.outgoing)):
            if member_id != out.member_id:
                out.send_vote_request(
                    kind, member_id, term=term, last=log.last, last_term=log.last_term, commit=log.commit,
                    transfer_deadline=self.transfer_deadline,
                )  # fmt: skip
        return self.due

    def record_vote(self, member_id: int) -> bool:
        """Count a vote for this member, and return whether that vote has won the election."""
        self.granted.add(member_id)
        if not (self.can_win and has_quorum(self.log.membership, self.granted)):
            return False
        self.can_win = False
        return True

    def record_prevote(self, member_id: int) -> bool:
        """Count a granted pre-vote, and return whether a quorum has granted it."""
        self.prevotes.add(member_id)
        return has_quorum(self.log.membership, self.prevotes)

    def record_rejection(self, member_id: int) -> bool:
        """Count a member's refusal to vote for this candidate, and return whether winning has become impossible."""
        self.refused.add(member_id)
        return lost_quorum(self.log.membership, self.refused)

    # --- granting votes ----------------------------------------------------------------------------------------------

    def may_vote(self, message: Message) -> bool:
        """Return whether the candidate's log is at least as up to date as ours (dissertation §3.6.1).

        A member that is not in its own membership never votes. It is joining the group, and may be a former member that
        has lost its record of earlier votes.
        """
        log = self.log
        up_to_date = (message.log_term, message.index) >= (log.last_term, log.last)
        return up_to_date and self.out.member_id in log.membership.members

    def handle_prevote_request(self, message: Message, in_lease: bool) -> None:
        """Reply to a pre-vote request, which does not bind this member.

        No reply is sent while the term or vote is being persisted, because a late grant would make a candidate start
        over just as it is about to win.
        """
        out = self.out
        if out.changed or out.saving:
            return
        grant = message.term > out.term and not in_lease and self.may_vote(message)
        # A grant names the term that it is for. A refusal has our own term, so that a candidate with an older one
        # catches up.
        term = message.term if grant else out.term
        out.post(Message(PREVOTE_REPLY, out.group, out.member_id, message.src, term, reject=not grant))

    def handle_vote_request(self, message: Message, eligible: bool) -> bool:
        """Reply to a vote request, and return whether the vote was granted.

        The reply is sent once the vote is durable.

        `eligible` is true if every condition other than the log comparison is met.
        """
        out = self.out
        grant = eligible and self.may_vote(message)
        if grant and out.vote != message.src:
            out.set_term(out.term, message.src)
        out.send(VOTE_REPLY, message.src, reject=not grant)
        return grant
