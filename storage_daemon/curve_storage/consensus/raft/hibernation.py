"""Hibernation suspends the timers and heartbeats of an idle group. It is an extension of standard Raft.

When there have been no requests for a while and all members have the whole log, the leader sends HIBERNATE in place of
each heartbeat. A follower that agrees stops its election timer at once. The leader stops only when all followers have
agreed, because one that is still awake would take the silence for a failure.

This module only exchanges the messages. `core.Raft` stops the timers, and wakes the member on any other message or on a
client's request. The host also wakes it if the leader's process restarts or falls silent, so failures are still
noticed.
"""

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
        """Ask every follower to hibernate. An idle leader has applied its whole log, so `last` is committed."""
        log = self.log
        self._round = self.clock.stamp()
        for member_id in self.replication.progress:
            self.out.send(
                HIBERNATE, member_id, index=log.last, log_term=log.last_term, commit=log.last, stamp=self._round
            )

    def record_reply(self, message: Message, progress: Progress) -> bool:
        """Record a member's reply to the request to suspend heartbeats, and return whether all members have agreed."""
        # An agreement is void if the leader has appended entries since it asked.
        if message.reject or message.index != self.log.last:
            return False
        progress.hibernated = message.stamp
        return all(peer.hibernated == self._round for peer in self.replication.progress.values())

    def handle_request(self, message: Message) -> bool:
        """Reply to the leader's request to suspend heartbeats, and return whether this follower agreed.

        It agrees if its durable log equals the leader's, all of which is committed.
        """
        log = self.log
        is_caught_up = (
            log.last == message.index and log.last_term == message.log_term and log.persisted == message.index
        )
        # No heartbeat will follow, so take the commit index from this request.
        if is_caught_up and message.index > log.commit:
            log.commit = message.index
        self.out.reply(
            message, HIBERNATE_REPLY, message.index if is_caught_up else 0, log.last, reject=not is_caught_up
        )
        return is_caught_up
