"""What a member does while it leads: takes proposals and reads, replicates, commits, hands over, changes members.

The core (raft.Raft) calls this only in the role of a leader. Each of its parts has a module of its own.
"""

from __future__ import annotations

from collections.abc import Iterable

from curve_storage.consensus.api import Buffer
from curve_storage.consensus.config import RaftConfig
from curve_storage.consensus.entry import COMMAND, CONFIG, NOOP, Entry, pack_membership
from curve_storage.consensus.raft.clock import RaftClock
from curve_storage.consensus.raft.leader_transfer import Transfer
from curve_storage.consensus.raft.log import RaftLog
from curve_storage.consensus.raft.membership import DONE, RUNNING, MembershipChange
from curve_storage.consensus.raft.messages import APPEND, Message
from curve_storage.consensus.raft.outbox import Outbox
from curve_storage.consensus.raft.progress import SNAPSHOT, Progress
from curve_storage.consensus.raft.quorum import has_quorum, is_voter
from curve_storage.consensus.raft.reads import Reads
from curve_storage.consensus.raft.replication import Replication
from curve_storage.consensus.raft.slow_disk import OwnDisk
from curve_storage.errors import FailedPrecondition, NotLeader


class Leadership:
    __slots__ = (
        "_config_committed",
        "active_at",
        "change",
        "clock",
        "commit_due",
        "config",
        "log",
        "out",
        "own_disk",
        "reads",
        "replication",
        "send_due",
        "since",
        "transfer",
    )  # fmt: skip

    def __init__(self, config: RaftConfig, clock: RaftClock, log: RaftLog, out: Outbox) -> None:
        self.config = config
        self.clock = clock
        self.log = log
        self.out = out
        self.replication = Replication(config, clock, log, out)
        self.reads = Reads(config, clock, log, self.replication)
        self.transfer = Transfer(config, clock, log, out, self.replication)
        self.change = MembershipChange(config, clock, log, self.replication)
        self.own_disk = OwnDisk(config, clock, log)
        self.since = clock.now
        """No quorum is expected to have answered anything sent before."""
        self.active_at = clock.now
        """When a client last wanted something."""
        self.send_due = False
        """There are new entries for the others, or reads that wait for their answers."""
        self.commit_due = False
        """A quorum may have got further."""
        self._config_committed = 0

    # --- begin and end -----------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """The first entry is empty: only with it can entries of earlier terms be counted as committed."""
        self.since = self.active_at = self.clock.now
        self.reads.lease_floor = 0
        self.replication.begin()
        self._append(NOOP, b"")
        self._config_committed = self.log.commit
        self.change.lead()
        self.own_disk.begin()

    def end(self) -> None:
        self.send_due = self.commit_due = False
        self.transfer.end()
        self.reads.fail()
        self.change.lost()
        self.replication.progress.clear()

    def wake(self) -> None:
        """After a time without messages: nothing that was heard before counts."""
        self.since = self.active_at = self.clock.now
        self.reads.no_lease_before(self.clock.stamp())

    # --- time ------------------------------------------------------------------------------------------------------

    @property
    def has_quorum(self) -> bool:
        """Check-quorum: a leader that no quorum has answered for an election timeout is none."""
        heard = max(self.replication.quorum_stamp() / 1e9, self.since)
        return self.clock.now - heard < self.config.election_timeout

    @property
    def dispensable(self) -> bool:
        """Enough others are there to go on without this member."""
        since = self.clock.now - self.config.election_timeout
        present = [node for node, progress in self.replication.progress.items() if progress.active > since]
        return has_quorum(self.log.membership, present)

    def watch(self) -> None:
        """At every beat, before heartbeats: gives up what takes too long."""
        if self.clock.now >= self.transfer.deadline:
            self.transfer.end()
        if self.change.watch():
            self.drive_change()

    @property
    def idle(self) -> bool:
        """Nobody wants anything, and every member has everything: the group may sleep."""
        after = self.config.hibernate_after
        last = self.log.last
        return (
            after > 0
            and self.clock.now - self.active_at > after
            and self.log.applied == last
            and not self.transfer.to
            and self.change.state != RUNNING
            and not self.log.membership.outgoing
            and not self.reads.unconfirmed
            and all(progress.match == last for progress in self.replication.progress.values())
        )

    # --- clients -----------------------------------------------------------------------------------------------------

    def propose(self, commands: Iterable[tuple[bytes, Buffer]]) -> int:
        """Appends the commands; returns the first one's index. Raises NotLeader at the end of a transfer."""
        if self.transfer.closed:
            raise NotLeader("this leader hands over", leader=str(self.transfer.to), where=self.log.where)
        first = index = self.log.last + 1
        term = self.out.term
        entries = []
        for header, payload in commands:
            entries.append(Entry(index, term, COMMAND, header, payload))
            index += 1
        if entries:
            self.log.extend(entries)
        self.active_at = self.clock.now
        self.send_due = True
        return first

    def _append(self, kind: int, header: bytes) -> None:
        """An entry of the group's own."""
        self.log.append(Entry(self.log.last + 1, self.out.term, kind, header))
        self.send_due = True

    def read(self) -> int:
        self.active_at = self.clock.now
        number = self.reads.register()
        self.send_due = self.send_due or self.reads.round_due
        return number

    def may_read(self, now: float, alone: float) -> bool:
        """Whether applied state may be read at `now` without asking anyone; `alone`: see `Reads.lease_until`."""
        if self.log.applied < self.replication.term_start or self.transfer.closed:
            return False
        self.active_at = now
        return now < self.reads.lease_until(alone)

    # --- members -----------------------------------------------------------------------------------------------------

    def heard(self, message: Message) -> Progress | None:
        """Who answers; None when it is no member, or has been replaced since it was asked."""
        progress = self.replication.progress.get(message.src)
        if progress is None or message.stamp < progress.born:
            return None
        progress.active = self.clock.now
        if message.stamp > progress.stamp:
            progress.stamp = message.stamp
            if self.reads.unconfirmed:
                self.reads.confirm()
        return progress

    def on_append_reply(self, message: Message) -> None:
        progress = self.heard(message)
        if progress is None:
            return
        if message.reject:
            self.replication.after_refusal(message, progress)
            return
        progress.lease = message.hint
        if progress.acknowledged(message.index):
            self._on_match(message.src)
        self.replication.after_append(message, progress)

    def on_heartbeat_reply(self, message: Message) -> None:
        progress = self.heard(message)
        if progress is None:
            return
        progress.lease = message.hint
        if progress.acknowledged(message.index):
            self._on_match(message.src)
        self.replication.after_heartbeat(message, progress)

    def _on_match(self, node: int) -> None:
        """A member has got further: so may have the group, a transfer to it, or the change that adds it."""
        self.commit_due = True
        if self.transfer.to == node:
            self._pass_on()
        if self.change.state == RUNNING and node in self.log.membership.learners:
            self.drive_change()

    def snapshot_done(self, node: int, index: int) -> None:
        """The host has streamed a snapshot to `node` (index > 0), or has given up (0): then it is probed again."""
        progress = self.replication.progress.get(node)
        if progress is None or progress.state != SNAPSHOT:
            return
        self.replication.after_snapshot(progress, index)
        # Its entries count from here on, and a change may have waited for it: perhaps nothing else is to be sent.
        self._on_match(node)
        self.replication.replicate(node, progress)

    def _pass_on(self) -> None:
        transfer = self.transfer
        if transfer.closes():
            self.reads.no_lease_before(int(transfer.deadline * 1e9) + 1)
        transfer.push()

    def declined(self, node: int) -> None:
        """A member does not want to lead, or was refused a vote."""
        if self.transfer.to == node:
            self.transfer.end()

    def hand_over(self, to: int) -> bool:
        """Proposals and lease reads wait once `to` has nearly everything. False when there is nothing to do. Raises
        FailedPrecondition."""
        log, transfer = self.log, self.transfer
        if transfer.to == to or to == self.out.node:
            return False
        if not is_voter(log.membership, to) or to not in self.replication.progress:
            raise FailedPrecondition(f"node {to} is not a voter", where=log.where, todo="Name a voter")
        if transfer.to:
            raise FailedPrecondition("a transfer is under way", where=log.where, todo="Wait a second")
        self.active_at = self.clock.now
        transfer.begin(to)
        self._pass_on()
        return True

    def drive_change(self) -> None:
        """One step further in the change of members, when the last membership is committed."""
        membership = self.change.next_step()
        if membership is not None:
            self._append(CONFIG, pack_membership(membership))
            self.replication.sync_members()
            self.active_at = self.clock.now

    # --- output ----------------------------------------------------------------------------------------------------

    def commit(self) -> bool:
        """Counts what a quorum has; False when this committed the removal of the leader itself."""
        self.commit_due = False
        if not self.replication.advance_commit():
            return True
        previous, self._config_committed = self._config_committed, self.log.commit
        if self.reads.early and self.log.commit >= self.replication.term_start:
            self.reads.start_early()
            self.send_due = self.send_due or self.reads.round_due
        if self.out.node not in self.log.membership.voters and self.change.committed_since(previous):
            self.change.state = DONE
            return False
        if self.change.state == RUNNING or self.log.membership.outgoing:
            self.drive_change()
        return True

    def replicate(self) -> None:
        """New entries to everyone, and a heartbeat when reads wait for an answer to one."""
        beat = self.reads.round_due
        self.send_due = self.reads.round_due = False
        replication = self.replication
        for node, progress in replication.progress.items():
            replication.replicate(node, progress)
            if beat:
                replication.send_heartbeat(node, progress)

    def say_goodbye(self) -> None:
        """Removed: the others learn how far it has committed before they elect."""
        log = self.log
        for node in self.replication.progress:
            self.out.send(APPEND, node, log.last, log.last_term, log.commit, self.clock.stamp(), False, [])
