"""One candidacy after the other: when it begins, who has agreed, and whose log is good enough for a vote."""

from __future__ import annotations

import random

from curve_storage.consensus.config import RaftConfig
from curve_storage.consensus.raft.clock import NEVER, RaftClock
from curve_storage.consensus.raft.log import RaftLog
from curve_storage.consensus.raft.messages import PREVOTE, PREVOTE_REPLY, VOTE_REPLY, Message
from curve_storage.consensus.raft.outbox import Outbox
from curve_storage.consensus.raft.quorum import has_quorum, is_voter, lost_quorum


class Election:
    __slots__ = ("clock", "config", "due", "forced", "granted", "log", "out", "refused", "rng", "willing")

    def __init__(self, config: RaftConfig, rng: random.Random, clock: RaftClock, log: RaftLog, out: Outbox) -> None:
        self.config = config
        self.rng = rng
        self.clock = clock
        self.log = log
        self.out = out
        self.due = NEVER
        """When this member stands for election unless it hears a leader."""
        self.willing: set[int] = set()
        """Who has agreed to the last pre-vote."""
        self.granted: set[int] = set()
        """Votes in the present term. They count as long as it lasts, also during the next pre-vote: slow disks answer
        late."""
        self.refused: set[int] = set()
        self.forced = 0
        """Stamp of the transfer that allows this candidacy to break the lease, else 0."""

    # --- when: all return `due` --------------------------------------------------------------------------------------

    def wait_first(self) -> float:
        """After a start."""
        self.wait(True)
        config, now = self.config, self.clock.now
        # After a restart: as soon as no lease from before can run. Where there is a leader, it is heard earlier.
        lease = max(config.lease, config.former_lease)
        self.due = now + lease + config.election_timeout * config.election_spread * self.rng.random()
        log = self.log
        if (log.membership.voters == (self.out.node,) and log.config_index <= log.commit) or not self.out.term:
            # Nobody can hold a lease: the only voter, once the leader before it has left; or there never was a leader.
            self.due = now + config.heartbeat * self.rng.random()
        return self.due

    def wait(self, voter: bool) -> float:
        """The whole time without a leader, of a new random length. Only voters stand for election."""
        if voter:
            config = self.config
            self.due = self.clock.now + config.election_timeout * (1 + config.election_spread * self.rng.random())
        else:
            self.due = NEVER
        return self.due

    def postpone(self) -> float:
        """This process stood still: messages of a leader may wait unread."""
        heartbeat = self.config.heartbeat
        if self.due < self.clock.now + heartbeat:
            self.due = self.clock.now + heartbeat * (1 + self.rng.random())
        return self.due

    def advance(self, seconds: float) -> float:
        """The leader has already been silent for so long."""
        self.due = max(self.clock.now, self.due - seconds)
        return self.due

    def stand_back(self) -> float:
        """The others first."""
        self.due = self.clock.now + 2 * self.config.election_timeout
        return self.due

    def hasten(self, earliest: float) -> float:
        """The leader seems lost: not much later than `earliest`, and not all members at once."""
        self.due = min(self.due, earliest + self.config.heartbeat * self.rng.random())
        return self.due

    # --- asking for votes --------------------------------------------------------------------------------------------

    def may_stand(self) -> bool:
        """Voters, and one whose removal is not committed: the others may need its vote, and lack its last entries."""
        log, node = self.log, self.out.node
        if is_voter(log.membership, node):
            return True
        return log.config_index > log.commit and is_voter(log.membership_at(log.config_index - 1), node)

    def ask(self, kind: int) -> float:
        """PREVOTE changes nobody's term; VOTE is for the present one. Returns when to try again: soon."""
        self.due = self.clock.now + self.config.election_timeout * (0.15 + 0.3 * self.rng.random())
        log, out = self.log, self.out
        term = out.term + 1 if kind == PREVOTE else out.term
        forced = self.forced
        if kind == PREVOTE:
            self.willing = {out.node}
        else:
            self.granted = set()  # the own vote counts only when it is durable
        self.refused = set()
        for node in dict.fromkeys((*log.membership.voters, *log.membership.outgoing)):
            if node != out.node:
                out.post(
                    Message(
                        kind, out.group, out.node, node, term, log.last, log.last_term, log.commit, forced, bool(forced)
                    )
                )
        return self.due

    def count(self, node: int) -> bool:
        """A vote for this member; True when it has won."""
        self.granted.add(node)
        return has_quorum(self.log.membership, self.granted)

    def agreed(self, node: int) -> bool:
        """To the pre-vote; True when a quorum has."""
        self.willing.add(node)
        return has_quorum(self.log.membership, self.willing)

    def declined(self, node: int) -> bool:
        """True when no quorum is possible any more."""
        self.refused.add(node)
        return lost_quorum(self.log.membership, self.refused)

    # --- giving votes ------------------------------------------------------------------------------------------------

    def may_vote(self, message: Message) -> bool:
        """The candidate's log is no older than this one. A member that is not in its own membership gives no vote: it
        is new, and may have been a member before, with a memory that is gone."""
        log = self.log
        up_to_date = (message.log_term, message.index) >= (log.last_term, log.last)
        return up_to_date and self.out.node in log.membership.members

    def answer_prevote(self, message: Message, in_lease: bool) -> None:
        """Binds this member to nothing. No answer while a vote is on its way to the disk: late agreement would make the
        candidate begin anew when it is about to win."""
        out = self.out
        if out.changed or out.saving:
            return
        grant = message.term > out.term and not in_lease and self.may_vote(message)
        term = message.term if grant else out.term
        out.post(Message(PREVOTE_REPLY, out.group, out.node, message.src, term, reject=not grant))

    def answer_vote(self, message: Message, free: bool) -> bool:
        """`free`: nothing but the logs speaks against it. True when the vote is given: the answer leaves when it is
        durable."""
        out = self.out
        grant = free and self.may_vote(message)
        if grant and out.vote != message.src:
            out.set_term(out.term, message.src)
        out.send(VOTE_REPLY, message.src, reject=not grant)
        return grant
