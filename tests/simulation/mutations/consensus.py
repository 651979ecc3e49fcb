"""Mutations of the Raft implementation, which the Raft group simulation must detect."""

from typing import Any

import pytest

from curve_storage.consensus.api import Membership, Role
from curve_storage.consensus.multiraft.engine import MultiRaftEngine
from curve_storage.consensus.raft.core import Raft
from curve_storage.consensus.raft.election import Election
from curve_storage.consensus.raft.follower import Follower
from curve_storage.consensus.raft.log import RaftLog
from curve_storage.consensus.raft.membership import MembershipChange
from curve_storage.consensus.raft.messages import APPEND_REPLY, Message
from curve_storage.consensus.raft.quorum import quorum_value
from curve_storage.consensus.raft.reads import LinearizableReads
from curve_storage.consensus.raft.replication import Replication
from curve_storage.consensus.wal.shared_log import SharedLog
from tests.simulation.mutations.registry import GROUPS, mutation


@mutation("A leader counts itself towards the quorum before its own disk has the entry", GROUPS)
def leader_counts_itself_before_its_disk(patch: pytest.MonkeyPatch) -> None:
    original = Replication.match_of

    def match_of(self: Replication, node: int) -> int:
        return self.log.last if node == self.out.member_id else original(self, node)

    patch.setattr(Replication, "match_of", match_of)


@mutation("A follower acknowledges before its disk has the entry", GROUPS)
def follower_acknowledges_before_its_disk(patch: pytest.MonkeyPatch) -> None:
    original = Follower.on_append

    def on_append(self: Follower, message: Message) -> None:
        original(self, message)
        self.out.reply(message, APPEND_REPLY, self.verified, self.log.last)

    patch.setattr(Follower, "on_append", on_append)


@mutation("An old term's entry is committed by counting replicas", GROUPS)
def entries_of_earlier_terms_are_committed_by_counting(patch: pytest.MonkeyPatch) -> None:
    def advance_commit(self: Replication) -> bool:
        index = quorum_value(self.log.membership, self.match_of)
        if index <= self.log.commit:
            return False
        self.log.commit = min(index, self.log.last)
        return True

    patch.setattr(Replication, "advance_commit", advance_commit)


@mutation("A vote is given without persisting it", GROUPS)
def vote_is_not_persisted(patch: pytest.MonkeyPatch) -> None:
    original = SharedLog.save

    def save(self: SharedLog, log: Any, hard: Any, entries: Any, token: Any) -> None:
        original(self, log, hard._replace(vote=0) if hard is not None else None, entries, token)

    patch.setattr(SharedLog, "save", save)


@mutation("A vote goes to a candidate whose log is behind", GROUPS)
def votes_go_to_stale_logs(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Election, "may_vote", lambda self, message: True)


@mutation("The leader lease starts when the reply arrives, not when the request was sent", GROUPS)
def lease_starts_at_reply_time(patch: pytest.MonkeyPatch) -> None:
    original = Raft.step

    def step(self: Raft, message: Message, now: float) -> None:
        if message.stamp and self.role is Role.LEADER:
            message.stamp = int(now * 1e9)
        original(self, message, now)

    patch.setattr(Raft, "step", step)


@mutation("Voters elect another leader during the current leader's lease", GROUPS)
def followers_vote_inside_the_lease(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Raft, "in_lease", lambda self: False)


@mutation("A read-index read is served without asking a quorum", GROUPS)
def read_index_skips_the_quorum(patch: pytest.MonkeyPatch) -> None:
    def confirm(self: Any) -> None:
        while self.unconfirmed:
            self.confirmed.append(self.unconfirmed.popleft())
        self.serve_applied()

    original = LinearizableReads._await_quorum

    def await_quorum(self: LinearizableReads, number: int) -> None:
        original(self, number)
        confirm(self)

    patch.setattr(LinearizableReads, "_await_quorum", await_quorum)


@mutation("A follower keeps entries that contradict the leader", GROUPS)
def conflicting_entries_are_kept(patch: pytest.MonkeyPatch) -> None:
    original = Follower.on_append

    def on_append(self: Follower, message: Message) -> None:
        message.entries = [entry for entry in message.entries or [] if entry.index > self.log.last]
        original(self, message)

    patch.setattr(Follower, "on_append", on_append)


@mutation("A late sync completion marks replaced entries as durable", GROUPS)
def late_sync_marks_replaced_entries_durable(patch: pytest.MonkeyPatch) -> None:
    original = RaftLog.truncate

    def truncate(self: RaftLog, index: int) -> None:
        before = [batch.last_index for batch in self._batches]
        original(self, index)
        for batch, last in zip(self._batches, before, strict=True):
            batch.last_index = last

    patch.setattr(RaftLog, "truncate", truncate)


@mutation("Members are replaced in one step, without joint consensus", GROUPS)
def membership_change_skips_joint_consensus(patch: pytest.MonkeyPatch) -> None:
    original = MembershipChange.next_step

    def next_step(self: MembershipChange) -> Membership | None:
        membership = original(self)
        if membership is not None and membership.outgoing:
            return Membership(voters=membership.voters, epoch=membership.epoch + 1)
        return membership

    patch.setattr(MembershipChange, "next_step", next_step)
    patch.setattr(MembershipChange, "is_caught_up", lambda self, node: True)


@mutation("A snapshot is installed without a record in the log beforehand", GROUPS)
def snapshot_install_is_not_logged(patch: pytest.MonkeyPatch) -> None:
    def begin(self: MultiRaftEngine, group: Any, index: int, term: int, membership: Any, done: Any) -> bool:
        raft = group.raft
        if raft is None or group.installing or raft.role is Role.LEADER or not raft.needs_snapshot(index, term):
            return False
        group.installing = raft.output.hold_apply = True
        done()
        return True

    patch.setattr(MultiRaftEngine, "begin_install", begin)


@mutation("A leader serves reads by its lease after the lease has ended", GROUPS)
def reads_after_the_end_of_the_lease(patch: pytest.MonkeyPatch) -> None:
    def lease_valid(self: Raft, now: float) -> bool:
        return self.role is Role.LEADER and self.applied >= self.leadership.replication.term_start

    patch.setattr(Raft, "lease_valid", lease_valid)


@mutation("A lease is kept through a pause of the process", GROUPS)
def the_lease_is_kept_through_a_pause(patch: pytest.MonkeyPatch) -> None:
    def lease_valid(self: Raft, now: float) -> bool:
        return (
            self.role is Role.LEADER
            and self.applied >= self.leadership.replication.term_start
            and not self.leadership.transfer.closed
            and self.last_tick < self.leadership.reads.lease_until(self.last_tick)
        )

    patch.setattr(Raft, "lease_valid", lease_valid)
