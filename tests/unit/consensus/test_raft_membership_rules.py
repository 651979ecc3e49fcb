"""Test Raft membership changes, snapshots, flow control and hibernation, one step at a time."""

import random

import pytest

from curve_storage.consensus.api import Membership, Role
from curve_storage.consensus.config import RaftConfig
from curve_storage.consensus.entry import LoggedMembership, TermRun
from curve_storage.consensus.raft.core import Raft
from curve_storage.consensus.raft.messages import APPEND, PREVOTE, VOTE, Message, RestoredState
from curve_storage.consensus.raft.progress import REPLICATE, Progress
from curve_storage.errors import FailedPrecondition
from tests.unit.consensus.raft_harness import CONFIG, Lab, Member, Storage, commands, entry

# --- Membership changes ---


def test_replacement_joins_as_learner_then_is_promoted_by_joint_consensus() -> None:
    lab = Lab(1, 2, 3, spares=(4,), config=RaftConfig(hibernate_after=0.0, learner_lag=0))
    leader = lab.elect(1)
    seen: list[Membership] = []
    leader.change_members((1, 2, 4), lab.now)
    for _ in range(50):
        lab.advance(0.04)
        if not seen or seen[-1] != leader.membership:
            seen.append(leader.membership)
    final = Membership(voters=(1, 2, 4), epoch=2)
    assert seen[-1] == final
    assert leader.leadership.change.state == "done"
    assert lab.raft(4).role is Role.FOLLOWER
    configs = [each for each in lab.members[1].storage.entries.values() if each.kind == 2]
    assert len(configs) == 3, "expected a learner, a joint and a final membership"


def test_only_one_membership_change_runs_at_a_time() -> None:
    lab = Lab(1, 2, 3, spares=(4, 5))
    leader = lab.elect(1)
    lab.cut = {4}
    leader.change_members((1, 2, 4), lab.now)
    lab.advance(0.5)
    with pytest.raises(FailedPrecondition):
        leader.change_members((1, 2, 5), lab.now)
    # Repeating the running change is allowed.
    leader.change_members((1, 2, 4), lab.now)


def test_adding_a_dead_member_is_aborted_and_leaves_no_learner() -> None:
    lab = Lab(1, 2, 3, spares=(4,), config=RaftConfig(hibernate_after=0.0, change_timeout=3.0))
    leader = lab.elect(1)
    lab.cut = {4}
    leader.change_members((1, 2, 4), lab.now)
    lab.advance(5)
    assert leader.leadership.change.state == "failed"
    assert "member 4" in leader.leadership.change.error
    assert leader.membership == Membership(voters=(1, 2, 3))


def test_adding_a_member_that_replies_but_persists_nothing_is_aborted() -> None:
    lab = Lab(1, 2, 3, spares=(4,), config=RaftConfig(hibernate_after=0.0, change_timeout=1.0))
    leader = lab.elect(1)
    leader.change_members((1, 2, 4), lab.now)
    for message in lab.members[1].work():
        lab.raft(message.dst).step(message, lab.now)
    # The new member persists the term, and then its disk hangs.
    lab.members[4].work()
    lab.members[4].persist = False
    for _ in range(3):
        lab.advance(8)
        assert leader.membership.learners == (4,), "a snapshot transfer that makes progress must not time out"
        leader.snapshot_progress(4, lab.now)
    lab.advance(11)
    assert leader.leadership.change.state == "failed"
    assert leader.membership == Membership(voters=(1, 2, 3))


def test_removed_leader_finishes_the_change_and_steps_down() -> None:
    lab = Lab(1, 2, 3, spares=(4,))
    leader = lab.elect(1)
    leader.change_members((2, 3, 4), lab.now)
    lab.advance(3)
    assert leader.role is not Role.LEADER
    (successor,) = lab.leaders()
    assert successor != 1
    assert lab.raft(successor).membership == Membership(voters=(2, 3, 4), epoch=2)


def test_new_leader_completes_a_joint_membership() -> None:
    lab = Lab(1, 2, 3, spares=(4,))
    leader = lab.elect(1)
    leader.change_members((1, 2, 4), lab.now)
    for _ in range(200):
        for member in lab.members.values():
            for message in member.work():
                lab.raft(message.dst).step(message, lab.now)
        if lab.raft(2).membership.outgoing and lab.raft(4).membership.outgoing:
            break
    assert lab.raft(2).membership.outgoing
    lab.cut = {1}
    lab.advance(5)
    (successor,) = lab.leaders()
    assert successor in (2, 4)
    assert lab.raft(successor).membership == Membership(voters=(1, 2, 4), epoch=2)


def test_new_member_does_not_vote_before_it_learns_of_its_membership() -> None:
    lab = Lab(1, 2, 3, spares=(4,))
    spare = lab.raft(4)
    spare.step(Message(VOTE, 1, 3, 4, 7, 100, 6), lab.now + 10)
    assert [message.reject for message in lab.members[4].work()] == [True]


def test_former_member_that_joins_again_does_not_vote_in_its_former_membership() -> None:
    lab = Lab(1, 2, 3, spares=(4,), config=RaftConfig(hibernate_after=0.0, max_append_entries=1))
    leader = lab.elect(1)
    lab.cut = {2}
    leader.change_members((1, 2, 4), lab.now)
    lab.advance(1)
    leader.propose([(b"acknowledged", b"")], lab.now)
    lab.advance(0.2)
    assert commands(lab, 1) == [b"acknowledged"]
    # Member 3 gets a new replica, which receives the log only as far as the start of its removal.
    lab.members[3] = Member(lab, 3, leader.membership)
    leader.change_members((1, 3, 4), lab.now)
    while lab.raft(3).log.last < 2:
        for message in [each for member in lab.members.values() for each in member.work()]:
            if 2 not in (message.src, message.dst) and lab.raft(3).log.last < 2:
                lab.raft(message.dst).step(message, lab.now)
    lab.cut = {1, 4}
    lab.advance(10)
    assert not {2, 3}.intersection(lab.leaders()), "the leader lacks a committed entry"
    lab.cut = set()
    lab.advance(5)
    assert commands(lab, 2) == [b"acknowledged"]


def test_truncating_a_membership_entry_reverts_the_membership() -> None:
    lab = Lab(1, 2, 3, spares=(4,))
    leader = lab.elect(1)
    lab.cut = {1}
    leader.change_members((1, 2, 4), lab.now)
    lab.settle()
    assert leader.membership.learners == (4,)
    lab.advance(3)
    lab.cut = set()
    lab.advance(2)
    assert leader.membership == Membership(voters=(1, 2, 3))


# --- Raft snapshots ---


def member_left_behind() -> tuple[Lab, Raft]:
    """Cut off member 3 while leader 1 commits ten commands, "0" to "9"."""
    lab = Lab(1, 2, 3)
    leader = lab.elect(1)
    lab.cut = {3}
    for number in range(10):
        leader.propose([(b"%d" % number, b"")], lab.now)
        lab.settle()
    return lab, leader


def test_member_behind_the_compacted_log_catches_up_from_a_snapshot() -> None:
    lab, leader = member_left_behind()
    lab.raft(1).compact(8)
    lab.cut = set()
    lab.advance(0.5)
    assert lab.members[1].snapshots == [3], "the snapshot must be requested exactly once"
    lab.raft(3).restore(8, leader.log.term(8) or 0, leader.membership_at(8), lab.now)
    leader.snapshot_done(3, 8, lab.now)
    lab.settle()
    assert lab.raft(3).log.last == leader.log.last
    lab.advance(0.3)
    assert commands(lab, 3) == [b"%d" % number for number in range(7, 10)]


def test_failed_snapshot_transfer_is_retried() -> None:
    lab, leader = member_left_behind()
    leader.compact(8)
    lab.cut = set()
    lab.advance(0.5)
    leader.snapshot_done(3, 0, lab.now)
    lab.advance(0.5)
    assert len(lab.members[1].snapshots) >= 2


def test_member_that_declines_a_snapshot_because_it_has_the_entries_is_sent_appends() -> None:
    """After a restart, the member has all entries but does not know which are committed."""
    lab = Lab(1, 2, 3)
    leader = lab.elect(1)
    leader.propose([(b"%d" % number, b"") for number in range(10)], lab.now)
    lab.settle()
    leader.compact(8)
    progress = leader.progress[3] = Progress(3)
    progress.enter_snapshot()
    leader.snapshot_done(3, 2, lab.now)
    lab.advance(0.5)
    assert progress.state == REPLICATE and not lab.members[1].snapshots


def test_restarted_member_reports_that_it_already_has_the_entries_of_a_snapshot() -> None:
    lab = Lab(1, 2, 3)
    restored = RestoredState(
        term=2, last_index=10, runs=[TermRun(1, 2)], configs=[LoggedMembership(0, Membership(voters=(1, 2, 3)))]
    )
    member = Raft(3, 1, lab.config, random.Random(3), Storage(), restored, lab.now)
    assert member.durable_commit == 0
    assert not member.needs_snapshot(8, 2) and member.log.match_without_snapshot(8) == 8
    assert member.needs_snapshot(8, 3) and member.needs_snapshot(11, 2)


# --- Flow control ---


def test_flow_control_window_limits_in_flight_appends() -> None:
    lab = Lab(1, 2, 3, config=RaftConfig(hibernate_after=0.0, max_inflight_messages=3, max_append_entries=2))
    leader = lab.elect(1)
    lab.cut = {2, 3}
    leader.propose([(b"%d" % number, b"") for number in range(20)], lab.now)
    sent = [message for message in lab.settle() if message.kind == APPEND and message.dst == 2]
    assert [len(message.entries or ()) for message in sent] == [2, 2, 2]
    lab.cut = set()
    lab.advance(1)
    assert lab.raft(2).log.last == lab.raft(3).log.last == leader.log.last


def test_lost_appends_are_sent_again() -> None:
    lab = Lab(1, 2, 3)
    leader = lab.elect(1)
    lab.cut = {3}
    leader.propose([(b"a", b"")], lab.now)
    lab.settle()
    lab.cut = set()
    lab.advance(0.3)
    assert lab.raft(3).log.last == leader.log.last
    assert commands(lab, 3) == [b"a"]


# --- Hibernation ---

SLEEPY = RaftConfig(hibernate_after=0.5)


def test_idle_group_hibernates_without_messages_and_wakes_on_a_proposal() -> None:
    lab = Lab(1, 2, 3, config=SLEEPY)
    leader = lab.elect(1)
    lab.advance(2)
    assert all(member.raft.hibernating for member in lab.members.values())
    lab.now += 1000
    assert not any(member.raft.tick(lab.now) for member in lab.members.values())
    assert lab.settle() == []
    assert not leader.lease_valid(lab.now)
    leader.propose([(b"a", b"")], lab.now)
    lab.settle()
    assert commands(lab, 1) == [b"a"]
    lab.advance(0.3)
    assert lab.leaders() == [1]
    assert leader.lease_valid(lab.now)


def test_hibernating_voter_honors_the_lease_until_leader_heartbeats_stop() -> None:
    lab = Lab(1, 2, 3, config=SLEEPY)
    lab.elect(1)
    lab.advance(2)
    follower = lab.raft(2)
    lab.now += 100
    follower.step(Message(PREVOTE, 1, 3, 2, 2, 100, 1), lab.now)
    assert [message.reject for message in lab.members[2].work()] == [True]
    other = lab.raft(3)
    other.wake(lab.now, lab.now - SLEEPY.election_timeout * 2)
    assert other.deadline <= lab.now


def test_group_with_a_missing_member_does_not_hibernate() -> None:
    lab = Lab(1, 2, 3, config=SLEEPY)
    leader = lab.elect(1)
    lab.cut = {3}
    lab.advance(5)
    assert not leader.hibernating
    assert leader.lease_valid(lab.now) or leader.role is Role.LEADER


# --- Hints that the leader has failed ---


def test_suspected_leader_failure_starts_an_election_early_but_not_during_the_lease() -> None:
    lab = Lab(1, 2, 3)
    lab.elect(1)
    lab.advance(1)
    lab.cut = {1}
    contact = lab.raft(2).follower.contact
    lab.raft(2).leader_lost(lab.now, dead=False)
    assert contact + CONFIG.lease <= lab.raft(2).election.due <= contact + CONFIG.lease + CONFIG.heartbeat


def test_confirmed_leader_death_starts_an_election_without_waiting() -> None:
    lab = Lab(1, 2, 3)
    lab.elect(1)
    lab.advance(1)
    lab.cut = {1}
    for number in (2, 3):
        lab.raft(number).leader_lost(lab.now, dead=True)
    lab.advance(0.3)
    # The old leader has not noticed the new term yet.
    assert len(lab.leaders()) == 2
    assert max(lab.leaders(), key=lambda number: lab.raft(number).term) in (2, 3)


# --- Regression tests for bugs that the simulation found ---


def test_append_rejected_at_the_log_start_triggers_a_snapshot_instead_of_looping() -> None:
    lab, leader = member_left_behind()
    leader.compact(leader.log.last - 2)
    base = leader.log.base
    stale = lab.raft(3)
    # Give the member conflicting entries, as from a leader that never reached a majority.
    for index in range(stale.log.last + 1, base + 5):
        stale.log.append(entry(index, leader.term))
    stale.log._terms[-1] = stale.log._last_term = 0
    lab.members[3].work()
    lab.cut = set()
    sent: list[Message] = []
    for _ in range(20):
        lab.now += 0.13
        leader.tick(lab.now)
        sent += lab.settle()
    assert lab.members[1].snapshots == [3]
    assert len([message for message in sent if message.kind == APPEND and message.dst == 3]) < 10


def test_entries_whose_acknowledgement_was_lost_in_a_restart_are_resent() -> None:
    lab = Lab(1, 2, 3, config=RaftConfig(hibernate_after=0.0, max_inflight_messages=2, max_append_entries=1))
    leader = lab.elect(1)
    follower = lab.members[3]
    follower.persist = False
    for _ in range(4):
        leader.propose([(b"x", b"")], lab.now)
        lab.settle()
    # Simulate a restart. The entries are on disk, but the follower no longer knows that they match the leader's.
    raft = follower.raft
    follower.persist = True
    raft.log.persisted = raft.log.last
    raft.log._batches.clear()
    follower.unpersisted.clear()
    raft.follower.reset_replication()
    lab.advance(1)
    assert leader.progress[3].match == leader.log.last


def test_adding_a_member_completes_without_client_traffic() -> None:
    lab = Lab(1, 2, 3, spares=(4,))
    leader = lab.elect(1)
    leader.change_members((1, 2, 3, 4), lab.now)
    lab.advance(1)
    assert leader.leadership.change.state == "done"


def test_replication_resumes_immediately_after_a_snapshot_catches_a_member_up() -> None:
    lab, leader = member_left_behind()
    leader.compact(leader.log.last)
    lab.cut = set()
    lab.advance(0.5)
    lab.raft(3).restore(leader.log.last, leader.term, leader.membership, lab.now)
    leader.snapshot_done(3, leader.log.last, lab.now)
    lab.advance(0.3)
    assert leader.progress[3].state == REPLICATE


def test_new_sole_voter_honors_the_departing_leaders_lease_across_a_restart() -> None:
    lab = Lab(1, spares=(2,))
    old, new = lab.elect(1), lab.members[2]
    lab.advance(0.2)
    old.change_members((2,), lab.now)
    for _ in range(50):
        for member in lab.members.values():
            for message in member.work():
                # Once the new member has the final membership, all messages are lost, including its reply.
                if new.raft.membership.epoch == 1:
                    lab.raft(message.dst).step(message, lab.now)
    log = new.raft.log
    assert log.membership == Membership(voters=(2,), epoch=2)
    restored = RestoredState(term=old.term, last_index=log.last, runs=[TermRun(1, old.term)], configs=log.configs)
    new.raft = Raft(2, 1, lab.config, random.Random(2), new.storage, restored, lab.now)
    lab.cut = {1}
    for _ in range(50):
        lab.advance(0.04)
        assert not (old.lease_valid(lab.now) and new.raft.role is Role.LEADER)
    assert lab.leaders() == [2]
