"""Test that a member whose state machine is paused keeps appending entries and applies them later."""

from pathlib import Path

from tests.unit.consensus.engine_harness import GROUP, Lab


def test_paused_replica_appends_entries_and_applies_them_after_resuming(tmp_path: Path) -> None:
    lab = Lab(tmp_path)
    leader = lab.lead(1)
    follower = lab.members[2]
    flush_applied = follower.machine.flush_applied

    # Pause the group from within the engine's apply loop, as a state machine with a full disk does.
    def full() -> None:
        flush_applied()
        follower.engine.set_apply_paused(GROUP, True)

    follower.machine.flush_applied = full  # type: ignore[method-assign]
    leader.propose(b"a")
    lab.run(0.5)
    for command in (b"b", b"c"):
        leader.propose(command)
    lab.run(5.0)
    assert leader.ended == [b"a", b"b", b"c"] and lab.leader is leader
    assert follower.machine.applied == [b"a"]
    assert follower.status.last_index == leader.status.last_index
    follower.machine.flush_applied = flush_applied  # type: ignore[method-assign]
    follower.engine.set_apply_paused(GROUP, False)
    follower.engine.set_apply_paused(GROUP + 1, False)
    lab.run(0.5)
    assert follower.machine.applied == [b"a", b"b", b"c"]
