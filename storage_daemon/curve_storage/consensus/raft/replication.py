"""The leader's side of replication: pipelined appends with flow control, what each member has, what a quorum has.

Every message of a leader carries its send time, every answer echoes it. So the newest stamp that a quorum has answered
proves leadership at that moment: check-quorum, leases and reads rest on it.
"""

from __future__ import annotations

from typing import Final

from curve_storage.consensus.config import RaftConfig
from curve_storage.consensus.entry import Entry
from curve_storage.consensus.raft.clock import RaftClock
from curve_storage.consensus.raft.log import RaftLog
from curve_storage.consensus.raft.messages import APPEND, HEARTBEAT, Message, SnapshotNeed
from curve_storage.consensus.raft.outbox import Outbox
from curve_storage.consensus.raft.progress import PROBE, REPLICATE, SNAPSHOT, Progress
from curve_storage.consensus.raft.quorum import quorum_value

ALWAYS: Final = 1 << 62
"""The stamp a quorum has answered where the leader is the only voter: it needs nobody's answer."""


class Replication:
    __slots__ = ("clock", "config", "log", "out", "progress", "queued", "snapshots", "term_start")

    def __init__(self, config: RaftConfig, clock: RaftClock, log: RaftLog, out: Outbox) -> None:
        self.config = config
        self.clock = clock
        self.log = log
        self.out = out
        self.progress: dict[int, Progress] = {}
        """By node, without the leader itself; empty in all other roles."""
        self.term_start = 0
        """Index of this leader's first entry."""
        self.snapshots: list[SnapshotNeed] = []
        self.queued: set[int] = set()
        """Members whose snapshot waits behind others of this process, as the host says."""

    def begin(self) -> None:
        """This member leads from now on; its first entry is the next one."""
        self.progress = {}
        self.sync_members()
        self.term_start = self.log.last + 1

    def sync_members(self) -> None:
        """One Progress per member, new ones probed from the end of the log."""
        members = self.log.membership.members
        for node in members:
            if node not in self.progress and node != self.out.node:
                progress = self.progress[node] = Progress(self.log.last + 1, self.clock.later_stamp())
                progress.active = progress.advanced = self.clock.now
        for node in [node for node in self.progress if node not in members]:
            del self.progress[node]

    # --- sending -----------------------------------------------------------------------------------------------------

    def replicate(self, node: int, progress: Progress) -> None:
        """Sends what the window allows; a probing member gets one append at a time, if need be an empty one."""
        log = self.log
        config = self.config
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
                progress.snapshot()
                self.snapshots.append(SnapshotNeed(node))
                return
            entries: list[Entry] = []
            if progress.next <= log.last:
                entries = log.slice(progress.next, log.last, config.max_append_bytes, config.max_append_entries)
            last = previous + len(entries)
            commit = log.commit if log.commit < last else last
            self.out.send(APPEND, node, previous, term, commit, self.clock.stamp(), False, entries)
            progress.sent(last, entries[0].size if len(entries) == 1 else sum([entry.size for entry in entries]))

    def send_heartbeat(self, node: int, progress: Progress) -> None:
        """`index` is the last entry sent, so that a member that did not get it (or forgot it in a restart) says so."""
        index = progress.next - 1 if progress.state == REPLICATE else 0
        self.out.send(HEARTBEAT, node, index, 0, min(self.log.commit, progress.match), self.clock.stamp())

    def send_heartbeats(self) -> None:
        """At every beat; a member of which the matching point is unknown is probed again."""
        for node, progress in self.progress.items():
            self.send_heartbeat(node, progress)
            if progress.state != REPLICATE:
                progress.probing = False
                self.replicate(node, progress)

    # --- answers -----------------------------------------------------------------------------------------------------

    def after_append(self, message: Message, progress: Progress) -> None:
        """The member has taken an append: sends what it lacks."""
        if progress.state == PROBE and message.index == progress.next - 1:
            progress.replicate()
        if progress.state == SNAPSHOT and progress.match >= self.log.base:
            progress.replicate()
        if progress.match < self.log.last:
            self.replicate(message.src, progress)

    def after_refusal(self, message: Message, progress: Progress) -> None:
        """`hint`, `log_term`: the member's entry at or before the refused position."""
        if progress.state == SNAPSHOT or message.index < progress.match:
            return
        if progress.state == PROBE and message.index != progress.next - 1:
            return
        index = min(message.hint, message.index - 1, self.log.last)
        while index > self.log.base:
            term = self.log.term(index)
            if term is None or term <= message.log_term:
                break
            index -= 1
        progress.probe(index + 1)
        # One that has forgotten what it acknowledged would refuse the same append again: not before the next beat.
        progress.probing = 0 < progress.match == message.index
        self.replicate(message.src, progress)

    def after_heartbeat(self, message: Message, progress: Progress) -> None:
        """`reject`: the member lacks entries that were sent to it."""
        if progress.state == SNAPSHOT:
            if progress.match >= self.log.base:
                progress.replicate()
        elif progress.state == PROBE:
            progress.probing = False
            if progress.match == progress.next - 1 and message.index == progress.match:
                progress.replicate()
        elif message.reject:
            progress.probe(progress.match + 1)
        if progress.match < self.log.last:
            self.replicate(message.src, progress)

    def after_snapshot(self, progress: Progress, index: int) -> None:
        """The member holds everything up to `index`, or no snapshot came about (0): then it is probed again. Not before
        the log's base: a member that wants no snapshot has entries there, of which it does not know yet that they are
        committed."""
        if index:
            progress.active = self.clock.now
            progress.acknowledged(index)
        if progress.match >= self.log.base:
            progress.replicate()
        else:
            progress.probe(self.log.base + 1)

    # --- what a quorum has -------------------------------------------------------------------------------------------

    def match_of(self, node: int) -> int:
        """The member's durable position; the leader itself counts only what is on its own disk."""
        if node == self.out.node:
            return self.log.persisted
        progress = self.progress.get(node)
        return progress.match if progress is not None else 0

    def advance_commit(self) -> bool:
        """Counting commits only entries of the present term; earlier ones follow with them. True when it advanced."""
        log = self.log
        index = quorum_value(log.membership, self.match_of)
        if index <= log.commit or index < self.term_start:
            return False
        log.commit = min(index, log.last)
        return True

    def _stamp_of(self, node: int) -> int:
        if node == self.out.node:
            return ALWAYS
        progress = self.progress.get(node)
        return progress.stamp if progress is not None else 0

    def quorum_stamp(self) -> int:
        """The newest stamp that a quorum has answered (the leader answers itself)."""
        return quorum_value(self.log.membership, self._stamp_of)

    def trimmable(self, index: int) -> int:
        """Up to where the entries in memory are needed by no member, at most `index`."""
        for progress in self.progress.values():
            if progress.match < index:
                index = progress.match
        return index
