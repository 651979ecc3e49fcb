"""The follower's side of log replication (dissertation §3.5), and the lease that it grants to the leader.

A follower acknowledges only entries that match the leader's log and are durable locally. One acknowledgement covers all
appends of a sync.

A *stamp* is a time on the leader's clock in nanoseconds; every message from the leader carries its send time.

For `lease` seconds after a message from the leader, a voter refuses all votes and pre-votes (§4.2.3), which makes lease
reads safe. The only exception is a leadership transfer. TIMEOUT_NOW carries the stamp at which the leader will abort
the transfer, and the resulting vote requests repeat it. A voter that has received a later stamp from the leader treats
them like any other request.

Replies are built by `Outbox.reply(request, kind, index, last, reject, hint)`. Unless an append is rejected, `index` is
the acknowledged index, `min(verified, log.persisted)`, and `hint` is the duration of the lease that this member grants.
`log.base` is the last entry that this member has discarded, and `log.persisted` the last one on its disk.
"""

from __future__ import annotations

from curve_storage.consensus.config import RaftConfig
from curve_storage.consensus.entry import CONFIG, LogEntry
from curve_storage.consensus.raft.clock import NEVER, RaftClock
from curve_storage.consensus.raft.log import RaftLog
from curve_storage.consensus.raft.messages import APPEND_REPLY, HEARTBEAT_REPLY, Message
from curve_storage.consensus.raft.outbox import Outbox


class Follower:
    """Appends the leader's entries, acknowledges them, and tracks the lease granted to the leader."""

    __slots__ = (
        "_acknowledged",
        "ack_due",
        "clock",
        "contact",
        "force_from",
        "former_until",
        "leader_stamp",
        "leader_term",
        "lease",
        "lease_ns",
        "log",
        "out",
        "verified",
    )  # fmt: skip

    def __init__(self, config: RaftConfig, clock: RaftClock, log: RaftLog, out: Outbox) -> None:
        self.clock = clock
        self.log = log
        self.out = out
        self.lease = config.lease
        self.lease_ns = int(config.lease * 1e9)
        """The lease duration in nanoseconds. It is sent to the leader, which may be configured differently."""
        self.contact = clock.now + max(0.0, config.former_lease - config.lease) if out.term else -NEVER
        """When the last message from a leader arrived.

        After a restart this is the start time, because an earlier lease may still be running. It is later still if that
        lease was longer than the current setting. In term 0 there has never been a leader, so it is infinitely long
        ago.
        """
        self.force_from = self.contact + config.lease
        """The time from which this member may vote for a leadership transfer's target despite a leader lease.

        Right after a restart it may not, because it has forgotten the leader's timestamps that would show an aborted
        transfer.
        """
        self.former_until = self.force_from if config.former_lease > config.lease else -NEVER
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
        return self.clock.now < self.former_until

    def is_transfer_vote(self, message: Message) -> bool:
        """Return whether a vote request overrides the leader lease, because it stems from a live leadership transfer.

        A transfer counts as aborted if the leader has sent a message after the transfer's deadline.
        """
        # In a vote request, `reject` is the flag that marks a leadership transfer.
        if not message.reject or self.clock.now < self.force_from:
            return False
        # The target campaigns in the term after that of the leader which asked it to, and `message.stamp` is that
        # leader's deadline. If this member last heard from an older leader, it has granted the transferring one no
        # lease. If it has heard from a newer one, the transfer is obsolete.
        term = message.term - 1
        return self.leader_term < term or (self.leader_term == term and self.leader_stamp <= message.stamp)

    def is_transfer_current(self, message: Message) -> bool:
        """Return whether a leader's request to take over (TIMEOUT_NOW) is still valid.

        It is not if the leader has sent a message after the deadline of the leadership transfer.
        """
        return self.leader_term != message.term or self.leader_stamp <= message.stamp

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
            # The entries up to the base are committed, so they match the leader's.
            entries = [entry for entry in entries if entry.index > log.base]
            reaches_base = bool(entries) or previous + len(message.entries or ()) >= log.base
            if not reaches_base:
                # The message has nothing to continue from. Only say how far this log is.
                self.out.reply(message, APPEND_REPLY, min(self.verified, log.persisted), log.last, False, self.lease_ns)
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
            self.out.reply(message, APPEND_REPLY, self._acknowledged, log.last, False, self.lease_ns)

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
        hint = min(message.index - 1, log.last)
        while hint > log.commit:
            term = log.term(hint)
            if term is None or term <= message.log_term:
                break
            hint -= 1
        self.out.reply(message, APPEND_REPLY, message.index, log.last, True, hint, log.term(hint) or 0)

    def on_heartbeat(self, message: Message) -> None:
        """Advance the commit index and reply, setting `reject` if entries that the leader sent have not arrived."""
        log = self.log
        # A heartbeat involves no comparison of the logs. That is safe because the leader limits its `commit` to what
        # this member has acknowledged. Its `index` is the last entry sent to this member, or 0.
        commit = min(message.commit, log.last)
        if commit > log.commit:
            log.commit = commit
        lost = self.verified < message.index
        self.out.reply(message, HEARTBEAT_REPLY, min(self.verified, log.persisted), log.last, lost, self.lease_ns)

    def acknowledge(self, leader: int) -> None:
        """Acknowledge the entries that have become durable since the last acknowledgement, if any."""
        log = self.log
        index = min(self.verified, log.persisted)
        if index > self._acknowledged:
            self._acknowledged = index
            self.ack_due = index < self.verified
            self.out.send(APPEND_REPLY, leader, index, 0, log.last, self.leader_stamp, hint=self.lease_ns)
