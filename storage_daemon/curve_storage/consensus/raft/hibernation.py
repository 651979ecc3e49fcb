"""Hibernation suspends the timers and heartbeats of an idle group. It is an extension of standard Raft.

When all members have the same log, the leader asks them to hibernate. It hibernates itself once all have agreed.
"""

from __future__ import annotations

from curve_storage.consensus.raft.clock import RaftClock
from curve_storage.consensus.raft.log import RaftLog
from curve_storage.consensus.raft.messages import HIBERNATE, HIBERNATE_REPLY, Message
from curve_storage.consensus.raft.outbox import Outbox
from curve_storage.consensus.raft.progress import Progress
from curve_storage.consensus.raft.replication import Replication


class Hibernation:
    """The exchange of messages by which the members of an idle Raft group agree to suspend their heartbeats."""

    __slots__ = ("_round", "clock", "log", "out", "replication")

    def __init__(self, clock: RaftClock, log: RaftLog, out: Outbox, replication: Replication) -> None:
        self.clock = clock
        self.log = log
        self.out = out
        self.replication = replication
        self._round = 0
        """The timestamp of the leader's latest request to hibernate. Only replies to that request count."""

    def request(self) -> None:
        log = self.log
        self._round = self.clock.stamp()
        for member_id in self.replication.progress:
            self.out.send(HIBERNATE, member_id, log.last, log.last_term, log.last, self._round)

    def record_reply(self, message: Message, progress: Progress) -> bool:
        """Record a member's reply to the request to suspend heartbeats, and return whether all members have agreed."""
        if message.reject or message.index != self.log.last:
            return False
        progress.hibernated = message.stamp
        return all(peer.hibernated == self._round for peer in self.replication.progress.values())

    def handle_request(self, message: Message) -> bool:
        """Reply to the leader's request to suspend heartbeats, and return whether this follower agreed.

        It agrees if its durable log equals the leader's, all of which is committed.
        """
        log = self.log
        same = log.last == message.index and log.last_term == message.log_term and log.persisted == message.index
        if same and message.index > log.commit:
            log.commit = message.index
        self.out.reply(message, HIBERNATE_REPLY, message.index if same else 0, log.last, not same)
        return same
