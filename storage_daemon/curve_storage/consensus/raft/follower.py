"""What a follower owes its leader: a true account of what its disk has, and a lease.

Acknowledged is only what equals the leader's log and is durable here; one sync answers all appends that it covers.
A voter that has heard a leader less than `lease` ago refuses every vote and pre-vote, so that a leader's lease cannot
be broken. The one exception is a transfer: TIMEOUT_NOW carries the stamp at which the leader gives up waiting, the
forced votes carry it on, and whoever has heard the leader after that stamp refuses them like any other.
"""

from __future__ import annotations

from curve_storage.consensus.config import RaftConfig
from curve_storage.consensus.entry import CONFIG
from curve_storage.consensus.raft.clock import NEVER, RaftClock
from curve_storage.consensus.raft.log import RaftLog
from curve_storage.consensus.raft.messages import APPEND_REPLY, HEARTBEAT_REPLY, Message
from curve_storage.consensus.raft.outbox import Outbox


class Follower:
    __slots__ = (
        "_acknowledged",
        "ack_due",
        "clock",
        "contact",
        "force_from",
        "former_until",
        "given",
        "heard_term",
        "leader_stamp",
        "lease",
        "log",
        "out",
        "verified",
    )  # fmt: skip

    def __init__(self, config: RaftConfig, clock: RaftClock, log: RaftLog, out: Outbox) -> None:
        self.clock = clock
        self.log = log
        self.out = out
        self.lease = config.lease
        self.given = int(config.lease * 1e9)
        """The same in ns, for the leader: its own setting may be another one."""
        self.contact = clock.now + max(0.0, config.former_lease - config.lease) if out.term else -NEVER
        """When a leader was last heard. After a restart: the start, for a lease granted before it may still run, or
        later, when that was a longer one."""
        self.force_from = self.contact + config.lease
        """Transfers may break the lease only from here: what was heard before a restart is forgotten."""
        self.former_until = self.force_from if config.former_lease > config.lease else -NEVER
        self.heard_term = 0
        self.leader_stamp = 0
        """Term of the leader last heard, and its newest stamp."""
        self.verified = log.commit
        """Up to here the log is known to equal the leader's."""
        self._acknowledged = 0
        self.ack_due = False
        """An acknowledgement is due when the disk has got further."""

    # --- the lease -------------------------------------------------------------------------------------------------

    def heard(self, message: Message) -> None:
        if self.clock.now > self.contact:
            self.contact = self.clock.now
        if message.term != self.heard_term:
            self.heard_term = message.term
            self.leader_stamp = message.stamp
        elif message.stamp > self.leader_stamp:
            self.leader_stamp = message.stamp

    @property
    def in_lease(self) -> bool:
        return self.clock.now - self.contact < self.lease or self.in_former_lease

    @property
    def in_former_lease(self) -> bool:
        """A longer one from before the restart may still run, whatever was heard since."""
        return self.clock.now < self.former_until

    def transferred(self, message: Message) -> bool:
        """Whether a vote is forced by a transfer that this member's leader has not gone beyond."""
        if not message.reject or self.clock.now < self.force_from:
            return False
        term = message.term - 1
        return self.heard_term < term or (self.heard_term == term and self.leader_stamp <= message.stamp)

    def may_succeed(self, message: Message) -> bool:
        """Whether the leader, which told this member to campaign, has not given the transfer up since."""
        return self.heard_term != message.term or self.leader_stamp <= message.stamp

    # --- entries ---------------------------------------------------------------------------------------------------

    def forget_leader(self) -> None:
        """Only what is committed equals every later leader's log for certain."""
        self.verified = self.log.commit
        self._acknowledged = 0
        self.ack_due = False

    def on_append(self, message: Message) -> None:
        """Takes over the leader's entries. Raises Internal when they contradict committed ones."""
        log = self.log
        previous = message.index
        entries = message.entries or []
        if previous < log.base:
            # Everything up to the base is committed, hence equal to the leader's.
            entries = [entry for entry in entries if entry.index > log.base]
            known = bool(entries) or previous + len(message.entries or ()) >= log.base
            if not known:
                self.out.reply(message, APPEND_REPLY, min(self.verified, log.persisted), log.last, False, self.given)
                return
            previous = log.base
        elif log.term(previous) != message.log_term:
            self._refuse(message)
            return
        start = 0
        if previous < log.last:
            for entry in entries:
                if entry.index > log.last:
                    break
                if log.term(entry.index) != entry.term:
                    log.truncate(entry.index)
                    break
                start += 1
        end = previous + len(entries)
        fresh = entries[start:] if start else entries
        if fresh:
            for entry in fresh:
                if entry.kind == CONFIG:
                    for each in fresh:
                        log.append(each)
                    break
            else:
                log.extend(fresh)
        if end > self.verified:
            self.verified = end
        commit = min(message.commit, self.verified)
        if commit > log.commit:
            log.commit = commit
        if self.verified > log.persisted:
            self.ack_due = True
        if start == len(entries):
            self._acknowledged = min(self.verified, log.persisted)
            self.out.reply(message, APPEND_REPLY, self._acknowledged, log.last, False, self.given)

    def _refuse(self, message: Message) -> None:
        """Points the leader at the last entry here that can be equal to one of its own."""
        log = self.log
        hint = min(message.index - 1, log.last)
        while hint > log.commit:
            term = log.term(hint)
            if term is None or term <= message.log_term:
                break
            hint -= 1
        self.out.reply(message, APPEND_REPLY, message.index, log.last, True, hint, log.term(hint) or 0)

    def on_heartbeat(self, message: Message) -> None:
        log = self.log
        commit = min(message.commit, log.last)
        if commit > log.commit:
            log.commit = commit
        lost = self.verified < message.index
        self.out.reply(message, HEARTBEAT_REPLY, min(self.verified, log.persisted), log.last, lost, self.given)

    def acknowledge(self, leader: int) -> None:
        """When `ack_due`: the disk may have got further."""
        log = self.log
        index = min(self.verified, log.persisted)
        if index > self._acknowledged:
            self._acknowledged = index
            self.ack_due = index < self.verified
            self.out.send(APPEND_REPLY, leader, index, 0, log.last, self.leader_stamp, hint=self.given)
