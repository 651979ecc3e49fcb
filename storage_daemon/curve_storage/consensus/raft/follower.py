"""The follower's side of log replication (dissertation §3.5), and the lease that it grants to the leader.

A follower acknowledges only entries that match the leader's log and are durable locally. One acknowledgement covers all
appends of a sync.

A *stamp* is a time on the leader's clock in nanoseconds; every message from the leader carries its send time.

For `lease` seconds after a message from the leader, a voter refuses all votes and pre-votes (§4.2.3), which makes lease
reads safe. The only exception is a leadership transfer. TIMEOUT_NOW carries the stamp at which the leader will abort
the transfer, and the resulting vote requests repeat it. A voter that has received a later stamp from the leader treats
them like any other request.

Every reply, unless it rejects an append, acknowledges the entries up to `min(verified, log.persisted)`.
`log.base` is the last entry that this member has discarded, and `log.persisted` the last one on its disk.
"""

from curve_storage.consensus.config import RaftConfig
from curve_storage.consensus.entry import CONFIG, LogEntry
from curve_storage.consensus.raft.clock import NEVER, RaftClock
from curve_storage.consensus.raft.log import RaftLog
from curve_storage.consensus.raft.messages import Message
from curve_storage.consensus.raft.outbox import Outbox


class Follower:
    """Appends the leader's entries, acknowledges them, and tracks the lease granted to the leader."""

    __slots__ = (
        "_acknowledged",
        "ack_due",
        "clock",
        "contact",
        "former_lease_end",
        "leader_stamp",
        "leader_term",
        "lease",
        "lease_ns",
        "log",
        "out",
        "transfer_votes_from",
        "verified",
    )  # fmt: skip

    def __init__(self, config: RaftConfig, clock: RaftClock, log: RaftLog, out: Outbox) -> None:
        self.clock = clock
        self.log = log
        self.out = out
        self.lease = config.lease
        self.lease_ns = int(config.lease * 1e9)
        """The lease duration in nanoseconds. It is sent to the leader, which may be configured differently."""
        # This member may have granted a lease just before it restarted, and with a longer duration than the current
        # one. In term 0, however, there has never been a leader.
        former_excess = max(0.0, config.former_lease - config.lease)
        self.contact = clock.now + former_excess if out.term else -NEVER
        """When the last message from a leader arrived. The lease ends `lease` seconds later."""
        self.transfer_votes_from = self.contact + config.lease
        """The time from which this member may vote for a leadership transfer's target despite a leader lease.

        Right after a restart it may not, because it has forgotten the leader's timestamps that would show an aborted
        transfer.
        """
        self.former_lease_end = self.transfer_votes_from if config.former_lease > config.lease else -NEVER
        """The end of a lease from before a restart, if that (`config.former_lease`) was longer than `config.lease`.

        Until then this member does not campaign either. Its election timeout, which normally outlasts the lease, may
        be shorter than the former one.
        """
        self.leader_term = 0
        """The term of the leader that last sent a message."""
        self.leader_stamp = 0
        """The newest send timestamp, in nanoseconds, on a message from the most recent leader."""
        self.verified = log.commit
        """The index up to which this log is known to match the leader's."""
        self._acknowledged = 0
        """The highest index that has been acknowledged to the current leader."""
        self.ack_due = False
        """Whether an acknowledgement must be sent when more entries become durable."""

    # --- the lease -------------------------------------------------------------------------------------------------

    def record_leader_contact(self, message: Message) -> None:
        # After a restart with a shorter lease, `contact` starts in the future, and must not move back.
        if self.clock.now > self.contact:
            self.contact = self.clock.now
        if message.term != self.leader_term:
            self.leader_term = message.term
            self.leader_stamp = message.stamp
        elif message.stamp > self.leader_stamp:
            self.leader_stamp = message.stamp

    @property
    def in_lease(self) -> bool:
        return self.clock.now - self.contact < self.lease or self.in_former_lease

    @property
    def in_former_lease(self) -> bool:
        """Whether a leader may still hold a lease that this member granted before restarting with a shorter one.

        Later messages from a leader do not end that period.
        """
        return self.clock.now < self.former_lease_end

    def is_transfer_vote(self, message: Message) -> bool:
        """Return whether a vote request overrides the leader lease, because it stems from a live leadership transfer.

        A transfer counts as aborted if the leader has sent a message after the transfer's deadline.
        """
        if not message.is_for_transfer or self.clock.now < self.transfer_votes_from:
            return False
        # The target campaigns in the term after that of the leader which asked it to.
        transferring_term = message.term - 1
        if self.leader_term == transferring_term:
            return self.leader_stamp <= message.transfer_deadline
        # If this member last heard from an older leader, it has granted the transferring one no lease. If it has heard
        # from a newer one, the transfer is obsolete.
        return self.leader_term < transferring_term

    def is_transfer_current(self, message: Message) -> bool:
        """Return whether a leader's request to take over (TIMEOUT_NOW) is still valid.

        It is not if the leader has sent a message after the deadline of the leadership transfer.
        """
        return self.leader_term != message.term or self.leader_stamp <= message.transfer_deadline

    # --- entries ---------------------------------------------------------------------------------------------------

    def reset_replication(self) -> None:
        """Reset the replication state for a new leader. Only committed entries are certain to match its log."""
        self.verified = self.log.commit
        self._acknowledged = 0
        self.ack_due = False

    def on_append(self, message: Message) -> None:
        """Handle an AppendEntries request. Raises Internal if it conflicts with committed entries."""
        log = self.log
        previous = message.index
        entries = message.entries or []
        if previous < log.base:
            # The message starts among the discarded entries. Those are committed, so they match the leader's and are
            # skipped. With a base of 10, a message with entries 8 to 12 is treated as one with 11 and 12.
            last_in_message = previous + len(entries)
            entries = [entry for entry in entries if entry.index > log.base]
            if not entries and last_in_message < log.base:
                # The message also ends before the base, as one with entries 8 and 9 does. Only say how far this log is.
                durable = min(self.verified, log.persisted)
                self.out.send_ack(message.src, durable, last=log.last, stamp=message.stamp, lease_ns=self.lease_ns)
                return
            previous = log.base
        elif log.term(previous) != message.log_term:
            self._reject_append(message)
            return
        end = previous + len(entries)
        new_entries = self._reconcile(entries) if previous < log.last else entries
        if new_entries:
            self._append(new_entries)
        if end > self.verified:
            self.verified = end
        # Entries after `verified` may be left over from an earlier leader, so they must not be committed.
        commit = min(message.commit, self.verified)
        if commit > log.commit:
            log.commit = commit
        if self.verified > log.persisted:
            self.ack_due = True
        # If nothing was appended, no write will trigger a reply, so reply now with what is already durable.
        if not new_entries:
            self._acknowledged = min(self.verified, log.persisted)
            self.out.send_ack(
                message.src, self._acknowledged, last=log.last, stamp=message.stamp, lease_ns=self.lease_ns
            )

    def _reconcile(self, entries: list[LogEntry]) -> list[LogEntry]:
        """Truncate the log at the first of the leader's entries that conflicts with it. Return those that it lacks."""
        log = self.log
        present = 0
        for entry in entries:
            if entry.index > log.last:
                break
            if log.term(entry.index) != entry.term:
                log.truncate(entry.index)
                break
            present += 1
        return entries[present:] if present else entries

    def _append(self, entries: list[LogEntry]) -> None:
        # `extend` is faster than appending singly, but cannot handle a membership change.
        if any(entry.kind == CONFIG for entry in entries):
            for entry in entries:
                self.log.append(entry)
        else:
            self.log.extend(entries)

    def _reject_append(self, message: Message) -> None:
        """Reject an AppendEntries request, and tell the leader the last local entry that could match its log."""
        log = self.log
        # An entry with a later term than the leader's preceding entry cannot match, so skip all of those.
        index = min(message.index - 1, log.last)
        while index > log.commit:
            term = log.term(index)
            if term is None or term <= message.log_term:
                break
            index -= 1
        self.out.send_rejection(message, last=log.last, possible_match=index, possible_match_term=log.term(index) or 0)

    def on_heartbeat(self, message: Message) -> None:
        """Advance the commit index and reply, reporting whether entries that the leader sent have not arrived."""
        log = self.log
        # A heartbeat involves no comparison of the logs. That is safe because the leader limits its `commit` to what
        # this member has acknowledged.
        commit = min(message.commit, log.last)
        if commit > log.commit:
            log.commit = commit
        last_sent = message.index
        self.out.send_heartbeat_reply(
            message,
            min(self.verified, log.persisted),
            last=log.last,
            lacks_entries=self.verified < last_sent,
            lease_ns=self.lease_ns,
        )

    def acknowledge(self, leader: int) -> None:
        """Acknowledge the entries that have become durable since the last acknowledgement, if any."""
        log = self.log
        index = min(self.verified, log.persisted)
        if index > self._acknowledged:
            self._acknowledged = index
            self.ack_due = index < self.verified
            self.out.send_ack(leader, index, last=log.last, stamp=self.leader_stamp, lease_ns=self.lease_ns)
