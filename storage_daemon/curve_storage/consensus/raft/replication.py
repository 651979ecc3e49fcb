"""The leader's side of log replication, with pipelining and flow control (dissertation §3.5 and §10.2.2).

Every message from the leader carries its send time as a stamp, and every reply echoes it. The newest stamp that a
quorum has echoed proves that this member was the leader at that time. Check-quorum, leases and reads rely on this.

Each follower is in one of the states of `progress`: PROBE while the leader looks for the last entry on which their logs
agree, REPLICATE while entries are pipelined, and SNAPSHOT if the entries that it needs have been discarded.

A follower's `match` is the last entry that it is known to share durably with the leader, and `next` is the next to
send. A *probe* is an append that tests whether the follower has the entry `next - 1`, and `probing` is set while one
awaits its reply. `log.base` is the last entry that the leader has discarded, so the log suffices once `match` reaches
it.

Before an accepting reply reaches the `after_` methods, the caller has passed its index to `Progress.record_ack`, which
raises `match` and thereby ends the state PROBE.
"""

from __future__ import annotations

from typing import Final

from curve_storage.consensus.config import RaftConfig
from curve_storage.consensus.entry import LogEntry
from curve_storage.consensus.raft.clock import RaftClock
from curve_storage.consensus.raft.log import RaftLog
from curve_storage.consensus.raft.messages import APPEND, HEARTBEAT, Message, SnapshotRequest
from curve_storage.consensus.raft.outbox import Outbox
from curve_storage.consensus.raft.progress import PROBE, REPLICATE, SNAPSHOT, Progress
from curve_storage.consensus.raft.quorum import quorum_value

ALWAYS: Final = 1 << 62
"""A timestamp later than any real one, which stands for the leader's acknowledgement of its own messages."""


class Replication:
    """Sends entries and heartbeats to the followers, and derives the commit index from their replies."""

    __slots__ = ("clock", "config", "log", "out", "progress", "queued", "snapshots", "term_start")

    def __init__(self, config: RaftConfig, clock: RaftClock, log: RaftLog, out: Outbox) -> None:
        self.config = config
        self.clock = clock
        self.log = log
        self.out = out
        self.progress: dict[int, Progress] = {}
        """The progress of each other member, by member ID. Empty unless this member is the leader."""
        self.term_start = 0
        """The index of the first entry of this leader's term."""
        self.snapshots: list[SnapshotRequest] = []
        """The snapshots that the host has yet to be asked to send."""
        self.queued: set[int] = set()
        """The members whose snapshot is queued behind other transfers of this process. The host maintains this set."""

    def begin(self) -> None:
        """Reset the replication progress of all followers for a new leader, before it appends its first entry."""
        self.progress = {}
        self.sync_members()
        self.term_start = self.log.last + 1

    def sync_members(self) -> None:
        """Start tracking the replication progress of new members, and stop tracking that of removed ones.

        The search for a new member's last matching entry starts at the end of the log.
        """
        members = self.log.membership.members
        for member_id in members:
            if member_id not in self.progress and member_id != self.out.member_id:
                # The stamp lets the leader ignore replies to earlier messages, which may come from a former replica of
                # this member.
                progress = self.progress[member_id] = Progress(self.log.last + 1, self.clock.later_stamp())
                progress.active = progress.advanced = self.clock.now
        for member_id in [member_id for member_id in self.progress if member_id not in members]:
            del self.progress[member_id]

    # --- sending -----------------------------------------------------------------------------------------------------

    def replicate(self, member_id: int, progress: Progress) -> None:
        """Send a follower as many log entries as flow control allows.

        While its last matching entry is still unknown, it gets a single, possibly empty, append as a probe.
        """
        log = self.log
        config = self.config
        # In the state PROBE, `next` is only a guess. Even if it is beyond the log, an empty append must test it, unless
        # the follower is known to have everything.
        while progress.next <= log.last or (progress.state == PROBE and progress.match < log.last):
            if progress.state == REPLICATE:
                if (
                    progress.inflight_bytes >= config.max_inflight_bytes
                    or len(progress.inflight) >= config.max_inflight_messages
                ):
                    return
            elif progress.probing or progress.state == SNAPSHOT:
                return
            previous = progress.next - 1
            term = log.term(previous)
            if term is None:
                # The entry before the next one to send has been discarded.
                progress.snapshot()
                self.snapshots.append(SnapshotRequest(member_id))
                return
            entries: list[LogEntry] = []
            if progress.next <= log.last:
                entries = log.slice(progress.next, log.last, config.max_append_bytes, config.max_append_entries)
            last = previous + len(entries)
            # An append shows that the logs match only up to its last entry, so it must not commit anything beyond.
            commit = log.commit if log.commit < last else last
            self.out.send(APPEND, member_id, previous, term, commit, self.clock.stamp(), False, entries)
            progress.record_sent(last, entries[0].size if len(entries) == 1 else sum([entry.size for entry in entries]))

    def send_heartbeat(self, member_id: int, progress: Progress) -> None:
        """Send a heartbeat that carries the last index sent, so that a member can report entries that it is missing."""
        # In the other states, `next` does not tell what was sent. The commit index is limited to `match`, because the
        # follower adopts it without comparing logs, and its later entries may differ from ours.
        index = progress.next - 1 if progress.state == REPLICATE else 0
        self.out.send(HEARTBEAT, member_id, index, 0, min(self.log.commit, progress.match), self.clock.stamp())

    def send_heartbeats(self) -> None:
        """Send a heartbeat to every member, and probe those again whose match index is unknown."""
        for member_id, progress in self.progress.items():
            self.send_heartbeat(member_id, progress)
            if progress.state != REPLICATE:
                progress.probing = False
                self.replicate(member_id, progress)

    # --- replies -----------------------------------------------------------------------------------------------------

    def after_append(self, message: Message, progress: Progress) -> None:
        """Continue replicating to a member that has accepted an append."""
        # The probe has succeeded without raising `match`, so `record_ack` has not ended the state PROBE.
        if progress.state == PROBE and message.index == progress.next - 1:
            progress.replicate()
        # A late reply shows that the member has everything that was discarded. The log suffices, so return to the state
        # REPLICATE. (`Progress.replicate` only changes the state, whereas `self.replicate` sends.)
        if progress.state == SNAPSHOT and progress.match >= self.log.base:
            progress.replicate()
        if progress.match < self.log.last:
            self.replicate(message.src, progress)

    def after_rejection(self, message: Message, progress: Progress) -> None:
        """Step back in the log after a follower has rejected an append, to find the last entry on which both agree.

        The reply's `index` is that of the entry before the rejected ones, which the follower lacks. Its `hint` and
        `log_term` are the index and term of the follower's last entry that could match.
        """
        # Ignore late rejections: of an entry that is known to match, or of another append than the current probe.
        if progress.state == SNAPSHOT or message.index < progress.match:
            return
        if progress.state == PROBE and message.index != progress.next - 1:
            return
        # Try an entry before the rejected position, and none beyond the end of either log.
        index = min(message.hint, message.index - 1, self.log.last)
        # An entry with a later term than the follower's cannot match, so skip all of those.
        while index > self.log.base:
            term = self.log.term(index)
            if term is None or term <= message.log_term:
                break
            index -= 1
        progress.probe(index + 1)
        # If the follower lacks the entry `match` itself, it has lost entries that it acknowledged. A probe never goes
        # below `match`, so it would be rejected again at once. Setting `probing` delays it until the next heartbeat.
        progress.probing = 0 < progress.match == message.index
        self.replicate(message.src, progress)

    def after_heartbeat(self, message: Message, progress: Progress) -> None:
        """Continue replicating after a heartbeat reply. `reject` means that the member lacks entries sent to it."""
        if progress.state == SNAPSHOT:
            if progress.match >= self.log.base:
                progress.replicate()
        elif progress.state == PROBE:
            # The follower is reachable, and the probe may have been lost, so allow another. None is needed if the
            # reply's `index`, the last entry that the follower acknowledges, is the one before `next`. `record_ack` has
            # not ended the state PROBE in that case, because `match` was already there.
            progress.probing = False
            if progress.match == progress.next - 1 and message.index == progress.match:
                progress.replicate()
        elif message.reject:
            # Pipelined appends were lost, so start again after the last acknowledged entry.
            progress.probe(progress.match + 1)
        if progress.match < self.log.last:
            self.replicate(message.src, progress)

    def after_snapshot(self, progress: Progress, index: int) -> None:
        """Resume replication after a snapshot up to `index`, or probe the member if the transfer failed (`index` is 0).

        A member declines a snapshot if its log already has the snapshot's last entry. `index` is then only the part of
        its log that is known to match durably, which may end before the base. A probe at the base tests whether the log
        suffices nevertheless. An earlier one is impossible, because those entries have been discarded.
        """
        if index:
            progress.active = self.clock.now
            progress.record_ack(index)
        if progress.match >= self.log.base:
            progress.replicate()
        else:
            progress.probe(self.log.base + 1)

    # --- quorum state ------------------------------------------------------------------------------------------------

    def match_of(self, member_id: int) -> int:
        """Return the member's durable match index.

        The leader counts only what is on its own disk (dissertation §10.2.1).
        """
        if member_id == self.out.member_id:
            return self.log.persisted
        progress = self.progress.get(member_id)
        return progress.match if progress is not None else 0

    def advance_commit(self) -> bool:
        """Advance the commit index to what a quorum has stored, and return whether it changed.

        Only entries of the current term are committed by counting replicas; earlier ones follow (dissertation §3.6.2).
        """
        log = self.log
        index = quorum_value(log.membership, self.match_of)
        if index <= log.commit or index < self.term_start:
            return False
        log.commit = min(index, log.last)
        return True

    def _stamp_of(self, member_id: int) -> int:
        if member_id == self.out.member_id:
            return ALWAYS
        progress = self.progress.get(member_id)
        return progress.stamp if progress is not None else 0

    def quorum_stamp(self) -> int:
        """Return the send time, in nanoseconds, of the newest leader message that a quorum has acknowledged."""
        return quorum_value(self.log.membership, self._stamp_of)

    def trimmable(self, index: int) -> int:
        """Return the highest index, at most `index`, that all followers have. Entries up to it may leave memory."""
        for progress in self.progress.values():
            if progress.match < index:
                index = progress.match
        return index
