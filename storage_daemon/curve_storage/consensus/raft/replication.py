"""The leader's side of log replication, with pipelining and flow control (dissertation §3.5 and §10.2.2).

Every message from the leader carries its send time as a stamp, and every reply echoes it. The newest stamp that a
quorum has echoed proves that this member was the leader at that time. Check-quorum, leases and reads rely on this.

Each follower is in one of the states of `progress`: PROBE while the leader looks for the last entry on which their logs
agree, REPLICATE while entries are pipelined, and SNAPSHOT if the entries that it needs have been discarded.

A follower's `match` is the last entry that it is known to share durably with the leader, and `next` is the next to
send. A *probe* is an append that tests whether the follower has the entry `next - 1`. Only one is sent at a time.
`log.base` is the last entry that the leader has discarded, so the log suffices once `match` reaches it.

For example, a new leader has 10 entries, and a follower only the first 7. The follower rejects the probe at 10, and
names 7 as a possible match. It accepts the probe at 7, which brings the entries 8 to 10. The state is then REPLICATE.

Before an accepting reply reaches the `after_` methods, the caller has passed its index to `Progress.record_ack`. If
that has raised `match`, it has also ended the state PROBE.
"""

from typing import Final

from curve_storage.consensus.config import RaftConfig
from curve_storage.consensus.entry import LogEntry
from curve_storage.consensus.raft.clock import RaftClock
from curve_storage.consensus.raft.log import RaftLog
from curve_storage.consensus.raft.messages import Message, SnapshotRequest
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
            elif progress.is_probe_paused or progress.state == SNAPSHOT:
                return
            previous = progress.next - 1
            term = log.term(previous)
            if term is None:
                # The entry before the next one to send has been discarded.
                progress.enter_snapshot()
                self.snapshots.append(SnapshotRequest(member_id))
                return
            entries: list[LogEntry] = []
            if progress.next <= log.last:
                entries = log.slice_to_send(progress.next, config.max_append_bytes, config.max_append_entries)
            last = previous + len(entries)
            # An append shows that the logs match only up to its last entry, so it must not commit anything beyond.
            commit = log.commit if log.commit < last else last
            self.out.send_append(
                member_id, entries, previous_index=previous, previous_term=term, commit=commit, stamp=self.clock.stamp()
            )
            progress.record_sent(last, entries[0].size if len(entries) == 1 else sum([entry.size for entry in entries]))

    def send_heartbeat(self, member_id: int, progress: Progress) -> None:
        """Send a heartbeat that carries the last index sent, so that a member can report entries that it is missing."""
        # In the other states, `next` does not tell what was sent.
        last_sent = progress.next - 1 if progress.state == REPLICATE else 0
        # The follower adopts the commit index without comparing logs, and its entries after `match` may differ.
        commit = min(self.log.commit, progress.match)
        self.out.send_heartbeat(member_id, last_sent=last_sent, commit=commit, stamp=self.clock.stamp())

    def announce_commit(self, member_id: int) -> None:
        """Send a member the commit index in an append without entries.

        Unlike a heartbeat, this also commits the entries that the member has received but not yet acknowledged.
        """
        progress = self.progress.get(member_id)
        if progress is None or progress.state != REPLICATE:
            return
        previous = progress.next - 1
        term = self.log.term(previous)
        if term is not None:
            commit = min(self.log.commit, previous)
            self.out.send_append(
                member_id, [], previous_index=previous, previous_term=term, commit=commit, stamp=self.clock.stamp()
            )

    def send_heartbeats(self) -> None:
        """Send a heartbeat to every member, and probe those again whose match index is unknown."""
        for member_id, progress in self.progress.items():
            self.send_heartbeat(member_id, progress)
            if progress.state != REPLICATE:
                progress.is_probe_paused = False
                self.replicate(member_id, progress)

    # --- replies -----------------------------------------------------------------------------------------------------

    def after_append(self, message: Message, progress: Progress) -> None:
        """Continue replicating to a member that has accepted an append."""
        # The probe has succeeded without raising `match`, so `record_ack` has not ended the state PROBE.
        if progress.state == PROBE and message.index == progress.next - 1:
            progress.enter_replicate()
        # A late reply shows that the member has everything that was discarded, so it needs no snapshot after all.
        if progress.state == SNAPSHOT and progress.match >= self.log.base:
            progress.enter_replicate()
        if progress.match < self.log.last:
            self.replicate(message.src, progress)

    def after_rejection(self, message: Message, progress: Progress) -> None:
        """Step back in the log after a follower has rejected an append, to find the last entry on which both agree."""
        missing = message.missing_index
        # Ignore late rejections: of an entry that is known to match, or of another append than the current probe.
        if progress.state == SNAPSHOT or missing < progress.match:
            return
        if progress.state == PROBE and missing != progress.next - 1:
            return
        progress.enter_probe(self._last_possible_match(message) + 1)
        # A probe never goes below `match`, so a follower that has lost that entry would reject it again at once.
        # Pausing leaves the next probe to the heartbeats, which avoids a busy loop.
        has_lost_acknowledged_entry = progress.match > 0 and missing == progress.match
        progress.is_probe_paused = has_lost_acknowledged_entry
        self.replicate(message.src, progress)

    def _last_possible_match(self, rejection: Message) -> int:
        """Return the last entry on which this log may still agree with that of a follower that rejected an append."""
        index = min(rejection.possible_match, rejection.missing_index - 1, self.log.last)
        # An entry with a later term than the follower's cannot match, so skip all of those.
        while index > self.log.base:
            term = self.log.term(index)
            if term is None or term <= rejection.possible_match_term:
                break
            index -= 1
        return index

    def after_heartbeat(self, message: Message, progress: Progress) -> None:
        """Continue replicating to a member that has answered a heartbeat."""
        if progress.state == SNAPSHOT:
            if progress.match >= self.log.base:
                progress.enter_replicate()
        elif progress.state == PROBE:
            # The follower is reachable, and the probe may have been lost, so allow another.
            progress.is_probe_paused = False
            # None is needed if the reply acknowledges the entry that it would test, which `match` already was.
            probed_index = progress.next - 1
            if message.index == probed_index and progress.match == probed_index:
                progress.enter_replicate()
        elif message.lacks_entries:
            # Pipelined appends were lost, so start again after the last acknowledged entry.
            progress.enter_probe(progress.match + 1)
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
            progress.enter_replicate()
        else:
            progress.enter_probe(self.log.base + 1)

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
