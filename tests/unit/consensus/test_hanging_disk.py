"""Test that a process with a hung disk transfers all leadership, and accepts none until the disk recovers."""

from pathlib import Path

from curve_storage.consensus.api import Role
from curve_storage.consensus.raft.messages import HEARTBEAT, Message
from tests.unit.consensus.engine_harness import GROUP, Lab, Machine, Member
from tests.unit.consensus.raft_harness import Lab as RaftLab
from tests.unit.consensus.raft_harness import commands

OTHER = GROUP + 1


def led(member: Member) -> list[int]:
    assert member.engine is not None
    return [group.id for group in member.engine.groups.values() if member.engine.status(group).role is Role.LEADER]


def test_one_hung_write_transfers_leadership_of_all_groups_of_the_process(tmp_path: Path) -> None:
    lab = Lab(tmp_path)
    for member in lab.members.values():
        assert member.engine is not None
        member.engine.add_group(OTHER, Machine(), lab.membership, lab.now)  # type: ignore[arg-type]
    old = lab.lead(1)
    assert old.engine is not None
    for _ in range(10):
        if led(old) == [GROUP, OTHER]:
            break
        for member in lab.members.values():
            if OTHER in led(member):
                assert member.engine is not None
                member.engine.raft_of(OTHER).transfer(1, lab.now)
                member.engine.mark_dirty(member.engine.groups[OTHER])
        lab.run(3.0)
    assert led(old) == [GROUP, OTHER]
    old.disk_hangs = True
    # Only one of the two groups is written to.
    old.propose(b"a")
    lab.run(1.5)
    assert led(old) == [GROUP, OTHER], "a short delay must not move leadership"
    lab.run(2.5)
    assert led(old) == []
    assert len(led(lab.members[2]) + led(lab.members[3])) == 2
    assert b"a" in lab.leader.machine.applied
    lab.run(20.0)
    assert led(old) == []
    old.disk_hangs = False
    lab.run(10.0)
    assert b"a" in old.machine.applied
    assert lab.lead(1) is old, "a member whose disk has recovered must be able to lead again"


def test_member_with_a_hung_disk_declines_leadership() -> None:
    lab = RaftLab(1, 2, 3)
    leader = lab.elect(1)
    lab.advance(0.3)
    lab.raft(2).set_disk_stalled(True, lab.now)
    leader.transfer(2, lab.now)
    lab.advance(1.5)
    assert lab.leaders() == [1]
    lab.cut = {1}
    lab.advance(3.0)
    assert lab.raft(3).role is Role.LEADER


def test_leader_keeps_leadership_while_the_transfer_targets_disk_hangs() -> None:
    lab = RaftLab(1, 2, 3)
    leader = lab.elect(1)
    lab.advance(0.3)
    lab.members[2].persist = False
    leader.propose([(b"a", b"")], lab.now)
    lab.settle()
    leader.transfer(2, lab.now)
    assert leader.lease_valid(lab.now)
    leader.propose([(b"b", b"")], lab.now)
    lab.settle()
    assert commands(lab, 1) == [b"a", b"b"]
    lab.members[2].sync()
    lab.members[2].persist = True
    lab.settle()
    assert lab.leaders() == [2], "the transfer must complete once the target has all entries"


def test_leader_does_not_wait_for_a_transfer_target_that_declines() -> None:
    lab = RaftLab(1, 2, 3)
    leader = lab.elect(1)
    lab.advance(0.3)
    lab.raft(2).set_disk_stalled(True, lab.now)
    leader.transfer(2, lab.now)
    lab.settle()
    leader.propose([(b"a", b"")], lab.now)
    lab.settle()
    assert commands(lab, 1) == [b"a"]


def test_replies_waiting_for_a_hung_disk_do_not_accumulate() -> None:
    lab = RaftLab(1, 2, 3)
    member = lab.members[2]
    member.persist = False
    for beat in range(5000):
        member.raft.step(Message(HEARTBEAT, 1, 1, 2, 5, stamp=beat + 1), lab.now)
        assert member.work() == []
    member.sync()
    assert 0 < len(member.work()) < 1000
