"""Test Raft's rules for durability, elections, leases and reads, one step at a time."""

import random
from dataclasses import replace

import pytest

from curve_storage.consensus.api import Membership, Role
from curve_storage.consensus.config import RaftConfig, scaled_raft_config
from curve_storage.consensus.entry import NOOP, LoggedMembership, TermRun
from curve_storage.consensus.raft.core import Raft
from curve_storage.consensus.raft.messages import (
    APPEND,
    APPEND_REPLY,
    HEARTBEAT,
    PREVOTE,
    TIMEOUT_NOW,
    VOTE,
    VOTE_REPLY,
    Message,
    RestoredState,
)
from curve_storage.errors import NotLeader
from tests.unit.consensus.raft_harness import CONFIG, Lab, Member, Storage, commands, entry

LEASE = CONFIG.lease * (1 - CONFIG.drift)


# --- The leader replicates before its own write is durable, but counts itself only afterwards ---


def test_leader_replicates_immediately_and_counts_itself_only_when_durable() -> None:
    lab = Lab(1, 2, 3)
    leader = lab.elect(1)
    lab.cut = {3}
    lab.members[1].persist = False
    index = leader.propose([(b"a", b"")], lab.now)
    sent = lab.settle()
    assert any(message.kind == APPEND and message.entries for message in sent)
    assert leader.progress[2].match == index
    assert leader.commit == index - 1, "one durable copy of three is not a majority"
    lab.members[1].sync()
    lab.settle()
    assert leader.commit == index
    assert commands(lab, 1) == [b"a"]


# --- A follower acknowledges only durable entries, and one sync acknowledges many appends ---


def test_follower_acknowledges_only_its_durable_index() -> None:
    lab = Lab(1, 2, 3)
    leader = lab.elect(1)
    lab.members[2].persist = False
    for number in range(5):
        leader.propose([(b"%d" % number, b"")], lab.now)
        lab.settle()
    assert leader.progress[2].match == 1
    follower = lab.members[2]
    numbers = list(follower.unpersisted)
    follower.raft.persisted(numbers[-1])
    replies = [message for message in follower.work() if message.kind == APPEND_REPLY]
    assert [reply.index for reply in replies] == [leader.log.last]


def test_late_sync_completion_does_not_mark_replaced_entries_durable() -> None:
    lab = Lab(1, 2, 3)
    leader = lab.elect(1)
    lab.cut = {2, 3}
    follower = lab.members[2]
    follower.persist = False
    old = leader.term
    lab.members[1].work()
    follower.raft.step(Message(APPEND, 1, 1, 2, old, 1, old, 1, 5, entries=[entry(2, old), entry(3, old)]), lab.now)
    follower.work()
    follower.raft.step(Message(APPEND, 1, 3, 2, old + 1, 1, old, 1, 6, entries=[entry(2, old + 1)]), lab.now)
    follower.work()
    first, second = follower.unpersisted
    follower.raft.persisted(first)
    assert follower.raft.persisted_index == 1, "the first batch held entries that were replaced meanwhile"
    follower.raft.persisted(second)
    assert follower.raft.persisted_index == 2


# --- The vote and the term are durable before any message reveals them ---


def test_vote_is_not_sent_before_it_is_durable() -> None:
    lab = Lab(1, 2, 3)
    voter = lab.members[2]
    voter.persist = False
    voter.raft.step(Message(VOTE, 1, 1, 2, 1, 0, 0), lab.now)
    assert not voter.work()
    assert voter.last.hard_state == (1, 1)
    voter.sync()
    assert [message.kind for message in voter.work()] == [VOTE_REPLY]


def test_candidate_does_not_count_its_own_vote_before_it_is_durable() -> None:
    lab = Lab(1)
    lab.members[1].persist = False
    lab.raft(1).campaign()
    lab.settle()
    assert lab.raft(1).role is Role.CANDIDATE
    lab.members[1].sync()
    lab.settle()
    assert lab.raft(1).role is Role.LEADER


# --- Only entries of the current term are committed by counting replicas ---


def test_new_leader_commits_earlier_entries_only_with_an_entry_of_its_own_term() -> None:
    lab = Lab(1, 2, 3)
    leader = lab.elect(1)
    lab.cut = {3}
    lab.members[2].persist = False
    index = leader.propose([(b"old", b"")], lab.now)
    lab.settle()
    assert leader.commit < index
    lab.members[2].sync()
    lab.members[2].persist = True
    lab.cut = {1}
    lab.now += 5
    successor = lab.raft(2)
    lab.raft(3).clock.advance(lab.now)
    successor.clock.advance(lab.now)
    successor.campaign()
    lab.settle()
    assert successor.role is Role.LEADER
    assert successor.log.entries[-1].kind == NOOP
    assert successor.commit == successor.log.last
    # Go back to the state before the no-op entry was replicated. A majority has the old entry, which must not be enough
    # to commit it.
    successor.log.commit = index - 1
    successor.progress[3].match = index
    successor.log.persisted = index
    assert not successor.leadership.replication.advance_commit()
    assert successor.commit == index - 1


# --- Pre-vote and check-quorum ---


def test_partitioned_member_does_not_raise_its_term_or_disrupt_the_group_on_rejoining() -> None:
    lab = Lab(1, 2, 3)
    leader = lab.elect(1)
    lab.cut = {3}
    lab.advance(10)
    assert lab.raft(3).term == leader.term
    lab.cut = set()
    lab.advance(1)
    assert lab.leaders() == [1]
    assert leader.term == lab.raft(3).term == 1


def test_leader_without_a_quorum_steps_down_and_has_no_lease() -> None:
    lab = Lab(1, 2, 3)
    leader = lab.elect(1)
    lab.advance(0.5)
    assert leader.lease_valid(lab.now)
    lab.cut = {1}
    lab.advance(LEASE + 0.05)
    assert not leader.lease_valid(lab.now)
    lab.advance(1)
    assert leader.role is not Role.LEADER
    assert lab.leaders() and lab.leaders() != [1]


def vote_from(voter: int, term: int) -> Message:
    """Return the message with which a member votes for member 1."""
    return Message(VOTE_REPLY, 1, voter, 1, term)


def test_late_vote_elects_a_candidate_that_has_started_the_next_prevote() -> None:
    lab = Lab(1, 2, 3)
    candidate = lab.raft(1)
    lab.members[2].persist = False
    lab.cut = {3}
    candidate.campaign()
    lab.settle()
    candidate.campaign()
    lab.settle()
    assert candidate.role is Role.PRE_CANDIDATE
    lab.members[2].sync()
    lab.settle()
    assert (candidate.role, candidate.term) == (Role.LEADER, 1)


def test_late_vote_does_not_make_a_former_leader_lead_the_same_term_again() -> None:
    """State machines identify a leadership by its term, and reset what they keep in memory for each."""
    lab = Lab(1, 2, 3)
    lab.cut = {3}
    former = lab.elect(1)
    lab.cut = {1, 2, 3}
    while former.role is not Role.PRE_CANDIDATE:
        lab.advance(0.04)
    former.step(vote_from(3, former.term), lab.now)
    assert not lab.leaders()
    lab.cut = set()
    lab.advance(3)
    assert [lab.raft(each).term > 1 for each in lab.leaders()] == [True]


def test_votes_from_before_a_restart_do_not_elect_a_member() -> None:
    """It may have led that term and lost entries that it had sent. It would then give their indexes to other ones."""
    restored = RestoredState(term=1, vote=1, configs=[LoggedMembership(0, Membership(voters=(1, 2, 3)))])
    restarted = Raft(1, 1, CONFIG, random.Random(1), Storage(), restored, 100.0)
    restarted.campaign()
    for voter in (2, 3):
        restarted.step(vote_from(voter, 1), 100.0)
    assert restarted.role is Role.PRE_CANDIDATE


def test_voter_in_contact_with_the_leader_refuses_votes() -> None:
    lab = Lab(1, 2, 3)
    lab.elect(1)
    lab.advance(0.3)
    term = lab.raft(2).term
    lab.raft(2).step(Message(VOTE, 1, 3, 2, term + 5, 100, term + 4), lab.now)
    assert lab.raft(2).term == term
    assert not lab.members[2].work()
    lab.raft(2).step(Message(PREVOTE, 1, 3, 2, term + 1, 100, term), lab.now)
    assert [message.reject for message in lab.members[2].work()] == [True]


# --- Leader leases and linearizable reads ---


def test_leader_lease_starts_at_send_time_not_at_reply_time() -> None:
    lab = Lab(1, 2, 3)
    leader = lab.elect(1)
    lab.advance(0.3)
    leader.tick(lab.now + 0.2)
    sent = leader.clock.now
    beats = [message for message in lab.members[1].work() if message.kind == HEARTBEAT]
    lab.now += 0.9
    for beat in beats:
        lab.raft(beat.dst).step(beat, lab.now)
    for number in (2, 3):
        for reply in lab.members[number].work():
            leader.last_tick = lab.now
            leader.step(reply, lab.now)
    assert leader.leadership.reads.lease_until(0.0) == pytest.approx(sent + LEASE, abs=1e-6)
    assert not leader.lease_valid(lab.now)


def test_leader_lease_is_no_longer_than_the_followers_grant() -> None:
    """During a rolling increase of the election timeout, members with the old value start elections sooner."""
    slow = replace(scaled_raft_config(5.0), hibernate_after=0.0, quiet_heartbeat=0.0)
    lab = Lab(1, 2, 3)
    lab.members[1] = Member(lab, 1, Membership(voters=(1, 2, 3)), slow)
    former = lab.elect(1)
    lab.advance(0.7)
    assert former.lease_valid(lab.now)
    lab.cut = {1}
    while not {2, 3} & set(lab.leaders()):
        lab.advance(0.02, step=0.02)
    assert former.role is Role.LEADER and not former.lease_valid(lab.now)


@pytest.mark.parametrize("heard_again", [False, True])
def test_restart_with_a_shorter_election_timeout_does_not_shorten_a_granted_lease(heard_again: bool) -> None:
    slow = replace(scaled_raft_config(5.0), hibernate_after=0.0)
    lab = Lab(1, 2, 3)
    membership = Membership(voters=(1, 2, 3))
    for number in (1, 2):
        lab.members[number] = Member(lab, number, membership, slow)
    former = lab.elect(1)
    lab.advance(1.0)
    lab.cut = {1}
    lab.now += 0.3
    before = lab.raft(2)
    again = replace(scaled_raft_config(1.0, former=5.0), hibernate_after=0.0)
    state = RestoredState(
        before.term, before.out.vote, last_index=before.log.last, runs=[TermRun(1, before.term)],
        configs=[LoggedMembership(0, membership)],
        applied=before.applied,
    )  # fmt: skip
    lab.members[2].raft = Raft(2, 1, again, random.Random(2), lab.members[2].storage, state, lab.now)
    # The restarted member receives one more message from the leader, and its reply is lost.
    if heard_again:
        former.tick(lab.now)
        former.propose([(b"x", b"")], lab.now)
        lab.raft(2).step(next(each for each in lab.members[1].work() if each.dst == 2), lab.now)
    while not {2, 3} & set(lab.leaders()):
        lab.advance(0.02, step=0.02)
    assert former.role is Role.LEADER and not former.lease_valid(lab.now)


def test_paused_leader_has_no_lease_until_a_quorum_replies_again() -> None:
    lab = Lab(1, 2, 3, config=RaftConfig(hibernate_after=0.0, pause=0.2))
    leader = lab.elect(1)
    lab.advance(0.5)
    assert leader.lease_valid(lab.now)
    assert not leader.lease_valid(lab.now + 0.25), "a gap between ticks that exceeds the pause limit must end the lease"
    lab.now += 0.25
    lab.cut = {2, 3}
    leader.tick(lab.now)
    lab.members[1].work()
    assert not leader.lease_valid(lab.now), "replies from before the pause must not renew the lease"
    lab.cut = set()
    lab.advance(0.2)
    assert leader.lease_valid(lab.now)


def test_leader_has_no_lease_during_a_leadership_transfer_and_regains_it_if_the_transfer_fails() -> None:
    lab = Lab(1, 2, 3)
    leader = lab.elect(1)
    lab.advance(0.5)
    lab.cut = {2}
    leader.transfer(2, lab.now)
    assert not leader.lease_valid(lab.now)
    with pytest.raises(NotLeader):
        leader.propose([(b"x", b"")], lab.now)
    lab.settle()
    late = [message for message in lab.dropped if message.kind == TIMEOUT_NOW]
    assert late
    lab.cut = set()
    lab.advance(0.9)
    assert not leader.lease_valid(lab.now)
    lab.advance(0.8)
    assert leader.lease_valid(lab.now)
    # The delayed TIMEOUT_NOW arrives after the leader has abandoned the transfer, and must not depose it.
    lab.raft(2).step(late[0], lab.now)
    lab.settle()
    assert lab.leaders() == [1]


def test_forced_vote_is_refused_by_a_voter_that_saw_the_leader_continue() -> None:
    lab = Lab(1, 2, 3)
    leader = lab.elect(1)
    lab.advance(1)
    stamp = lab.raft(3).follower.leader_stamp
    term = leader.term
    lab.raft(3).step(Message(VOTE, 1, 2, 3, term + 1, leader.log.last, term, stamp=stamp - 1, reject=True), lab.now)
    assert lab.raft(3).term == term
    lab.raft(3).step(Message(VOTE, 1, 2, 3, term + 1, leader.log.last, term, stamp=stamp, reject=True), lab.now)
    assert lab.raft(3).out.vote == 2


def test_restarted_voter_waits_for_leases_granted_before() -> None:
    lab = Lab(1, 2, 3)
    raft = lab.raft(2)
    raft.out.term = 3
    raft.follower.contact = lab.now
    raft.step(Message(VOTE, 1, 1, 2, 4, 9, 3), lab.now + 0.1)
    assert raft.term == 3
    raft.step(Message(VOTE, 1, 1, 2, 4, 9, 3), lab.now + CONFIG.lease + 0.1)
    assert (raft.term, raft.out.vote) == (4, 1)


def test_read_index_waits_for_a_later_heartbeat_round_and_is_batched() -> None:
    lab = Lab(1, 2, 3)
    leader = lab.elect(1)
    lab.advance(0.3)
    lab.cut = {2, 3}
    numbers = [leader.read(lab.now) for _ in range(10)]
    sent = [message for message in lab.settle() if message.kind == HEARTBEAT]
    assert len(sent) == 2, "all reads must share one round of heartbeats"
    assert not lab.members[1].reads
    lab.cut = set()
    for message in sent[:1]:
        lab.raft(message.dst).step(message, lab.now)
    lab.settle()
    assert lab.members[1].reads == numbers


def test_reads_wait_for_a_new_leaders_first_commit_and_fail_when_it_steps_down() -> None:
    lab = Lab(1, 2, 3)
    lab.members[2].persist = lab.members[3].persist = True
    raft = lab.raft(1)
    raft.campaign()
    while raft.role is not Role.LEADER:
        for member in lab.members.values():
            for message in member.work():
                lab.raft(message.dst).step(message, lab.now)
            if raft.role is Role.LEADER:
                break
    lab.cut = {2, 3}
    number = raft.read(lab.now)
    lab.settle()
    assert not lab.members[1].reads
    lab.advance(2)
    assert raft.role is not Role.LEADER
    assert lab.members[1].failed_reads == [number]


# --- A membership change proceeds without client traffic, because a snapshot may be all that the learner lacked ---


def test_learner_caught_up_by_a_snapshot_unblocks_the_membership_change() -> None:
    lab = Lab(1, 2, 3)
    leader = lab.elect(1)
    leader.change_members((1, 2, 4), lab.now)
    # Member 4 never replies, so the leader knows nothing about this learner's log.
    lab.settle()
    assert leader.membership.learners == (4,) and not leader.membership.outgoing
    progress = leader.progress[4]
    progress.enter_snapshot()
    leader.snapshot_done(4, leader.log.last, lab.now)
    lab.settle()
    assert leader.membership.voters == (1, 2, 4), "the joint step was not taken"


def test_learner_that_caught_up_is_detected_at_the_next_tick() -> None:
    lab = Lab(1, 2, 3)
    leader = lab.elect(1)
    leader.change_members((1, 2, 4), lab.now)
    lab.settle()
    progress = leader.progress[4]
    progress.match = leader.log.last
    progress.enter_replicate()
    lab.advance(0.1)
    assert leader.membership.voters == (1, 2, 4), "the joint step was not taken"


def test_group_without_work_sends_half_the_heartbeats_and_keeps_its_lease() -> None:
    lab = Lab(1, 2, 3, config=replace(scaled_raft_config(1.0), hibernate_after=0.0))
    leader = lab.elect(1)

    def heartbeats_in_six_seconds() -> int:
        deadlines = set()
        for _ in range(600):
            lab.advance(0.01, step=0.01)
            deadlines.add(leader.deadline)
            assert leader.lease_valid(lab.now)
        return len(deadlines)

    assert heartbeats_in_six_seconds() == pytest.approx(25, abs=2)
    lab.cut = {3}
    leader.propose([(b"h", b"")], lab.now)
    assert heartbeats_in_six_seconds() == pytest.approx(50, abs=2), "a member lacks an entry"
