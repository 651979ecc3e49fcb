"""Test that a member continues from its log after abandoning a Raft snapshot install."""

from pathlib import Path

from tests.unit.consensus.engine_harness import Lab


def test_entries_acknowledged_after_an_abandoned_snapshot_install_survive_a_restart(tmp_path: Path) -> None:
    lab = Lab(tmp_path)
    leader = lab.lead(1)
    follower = lab.members[2]
    lab.run(1.0)
    reached = leader.machine.index + 2
    assert follower.engine is not None
    assert follower.engine.begin_install(
        follower.group, reached, leader.status.term, lab.membership, lambda: None
    )  # The snapshot is ahead of the present leader's log.
    follower.turn()
    follower.engine.cancel_install(follower.group)
    for command in (b"a", b"b"):
        leader.propose(command)
    lab.run(1.0)
    assert follower.machine.index == reached
    follower.checkpoint()
    for command in (b"c", b"d"):
        leader.propose(command)
    lab.run(1.0)
    assert leader.ended == [b"a", b"b", b"c", b"d"]
    for _ in range(2):
        follower.restart(old=False)
        assert follower.status.last_index == leader.status.last_index and not follower.group.log.corrupt
        lab.run(1.0)
        assert follower.machine.applied == [b"a", b"b", b"c", b"d"]
        follower.checkpoint()
