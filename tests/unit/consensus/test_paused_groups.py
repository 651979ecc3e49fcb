"""Test that a member whose state machine is paused keeps appending entries and applies them later."""

from __future__ import annotations

from pathlib import Path

from tests.unit.consensus.engine_harness import GROUP, Lab


def test_a_paused_replica_keeps_the_log_and_applies_it_afterwards(tmp_path: Path) -> None:
    lab = Lab(tmp_path)
    leader = lab.lead(1)
    follower = lab.members[2]
    settle = follower.machine.settle

    def full() -> None:  # in the middle of the engine's work
        settle()
        follower.engine.set_apply_paused(GROUP, True)

    follower.machine.settle = full  # type: ignore[method-assign]
    leader.propose(b"a")
    lab.run(0.5)
    for command in (b"b", b"c"):
        leader.propose(command)
    lab.run(5.0)
    assert leader.ended == [b"a", b"b", b"c"] and lab.leader is leader
    assert follower.machine.applied == [b"a"]
    assert follower.status.last_index == leader.status.last_index
    follower.machine.settle = settle  # type: ignore[method-assign]
    follower.engine.set_apply_paused(GROUP, False)
    follower.engine.set_apply_paused(GROUP + 1, False)
    lab.run(0.5)
    assert follower.machine.applied == [b"a", b"b", b"c"]
