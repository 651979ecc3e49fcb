"""Test that a follower does what its leader waits for before it applies entries."""

from pathlib import Path

from tests.unit.consensus.engine_harness import Lab


def test_follower_hands_out_new_entries_for_syncing_before_it_applies_earlier_ones(tmp_path: Path) -> None:
    lab = Lab(tmp_path)
    leader = lab.lead(1)
    follower = lab.members[2]
    leader.propose(b"first")
    while any([member.turn() for member in lab.members.values()]):
        pass
    # This append also tells the follower that the first command is committed.
    leader.propose(b"second")
    leader.turn()
    engine = follower.engine
    assert engine is not None

    assert not engine.flush(lab.now)
    assert engine.take_batch() is not None
    assert follower.machine.applied == []

    # Applying does not wait for the disk, which may be slow.
    assert engine.flush(lab.now)
    assert follower.machine.applied == [b"first"]
