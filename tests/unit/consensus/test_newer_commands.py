"""Test mixed-version groups: an older member halts safely at a command that it does not know."""

from pathlib import Path

import pytest

from curve_storage.consensus.api import Role
from curve_storage.consensus.entry import HardState, LogEntry
from curve_storage.errors import NewerVersion, NotLeader
from tests.unit.consensus.engine_harness import NEW, Lab
from tests.unit.consensus.log_harness import MEMBERS, commit, opened


def test_unknown_command_halts_followers_but_they_still_append_and_vote(tmp_path: Path) -> None:
    lab = Lab(tmp_path, old=(2, 3))
    leader = lab.lead(1)
    for command in (b"a", NEW, b"b"):
        leader.propose(command)
    lab.run(1.0)
    assert leader.ended == [b"a", NEW, b"b"], "halted followers must still count towards the majority"
    for number in (2, 3):
        status = lab.members[number].status
        assert not status.corrupt and status.role is Role.FOLLOWER
        assert "new is not known to this version" in status.halted and status.halted_since > 100
        assert lab.members[number].machine.applied == [b"a"]
        assert status.last_index == leader.status.last_index and status.commit == leader.status.commit
    assert not leader.status.halted


def test_halted_member_resumes_after_an_upgrade(tmp_path: Path) -> None:
    lab = Lab(tmp_path, old=(2, 3))
    leader = lab.lead(1)
    leader.propose(b"a")
    lab.run(0.1)
    lab.members[2].checkpoint()
    leader.propose(NEW)
    # These entries fill several WAL segments.
    for _ in range(30):
        for _ in range(10):
            leader.propose(b"x", bytes(500))
        lab.run(0.05)
        lab.members[2].checkpoint()
    lab.members[2].restart(old=True)
    lab.run(1.0)
    status = lab.members[2].status
    assert not status.corrupt and status.halted, "the member must halt again after a restart with the old version"
    assert lab.members[2].machine.applied == [b"a"]
    lab.members[2].restart(old=False)
    lab.run(1.0)
    assert not lab.members[2].status.halted
    assert lab.members[2].machine.applied == lab.leader.machine.applied
    assert len(lab.leader.machine.applied) == 302


def test_leadership_moves_from_a_halted_member_to_one_that_can_serve(tmp_path: Path) -> None:
    """The only member that knows the command is down for a while, so a halted member leads until it returns."""
    lab = Lab(tmp_path, old=(1, 2))
    leader = lab.lead(3)
    leader.propose(NEW)
    # Followers learn of the commit from the next heartbeat.
    lab.run(0.5)
    leader.stop()
    # A halted member wins the election. It cannot serve, and it has nobody to transfer leadership to.
    lab.run(5.0)
    # After a split vote, halted members wait several seconds before they campaign again.
    for _ in range(20):
        if Role.LEADER not in (lab.members[1].status.role, lab.members[2].status.role):
            lab.run(0.5)
    halted = lab.leader
    assert halted.number != 3
    with pytest.raises(NotLeader):
        halted.propose(b"x")
    assert halted.engine is not None
    with pytest.raises(NotLeader):
        halted.engine.read(halted.group.id, "read", lab.now)
    lab.members[3].start()
    lab.run(40.0)
    assert lab.leader.number == 3
    lab.leader.propose(b"b")
    lab.run(0.1)
    assert lab.leader.ended[-1] == b"b"


def test_halted_members_leave_elections_to_members_that_can_serve(tmp_path: Path) -> None:
    lab = Lab(tmp_path, old=(2,))
    leader = lab.lead(1)
    leader.propose(NEW)
    # Followers learn of the commit from the next heartbeat.
    lab.run(0.5)
    leader.stop()
    halted = lab.members[2].engine
    assert halted is not None
    before = halted.leaderships
    lab.run(5.0)
    assert lab.leader.number == 3
    assert halted.leaderships == before


def test_entries_that_cannot_be_applied_do_not_stay_in_memory(tmp_path: Path) -> None:
    lab = Lab(tmp_path, old=(2,))
    leader = lab.lead(1)
    leader.propose(NEW)
    for _ in range(20):
        for _ in range(10):
            leader.propose(b"x", bytes(500))
        lab.run(0.05)
    raft = lab.members[2].group.raft
    assert raft is not None and lab.members[2].status.halted
    assert len(raft.log.entries) < 70


def test_wal_with_records_of_a_newer_version_is_not_modified(tmp_path: Path) -> None:
    log = opened(tmp_path)
    group = log.create_group(5, MEMBERS)
    log.save(group, HardState(3, 1), [LogEntry(1, 3, 0, b"a")], None)
    log._append_record(group, 77)
    log.save(group, None, [LogEntry(2, 3, 0, b"b")], None)
    commit(log)
    log.close()
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    with pytest.raises(NewerVersion, match="record of type 77"):
        opened(tmp_path)
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before


def test_halted_replica_leaves_wal_space_for_other_groups(tmp_path: Path) -> None:
    lab = Lab(tmp_path, old=(2,))
    leader = lab.lead(1)
    leader.propose(NEW)
    for _ in range(60):
        for _ in range(10):
            leader.propose(b"x", bytes(500))
        lab.run(0.05)
        for number in (1, 3):
            lab.members[number].checkpoint()
    assert leader.ended[-1] == b"x"
    halted = lab.members[2]
    assert halted.engine is not None and halted.status.halted
    assert 4 <= halted.engine.log.count_needed_segments() <= 5, "a halted replica may use about half of the 8 segments"
    assert not halted.engine.log.stalled
    assert halted.status.role is Role.FOLLOWER and halted.status.term == leader.status.term
