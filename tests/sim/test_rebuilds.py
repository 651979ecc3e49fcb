"""Rebuilds end under steady writes, whoever does not answer."""

from __future__ import annotations

from cluster_world import StorageMachine
from scripted_cluster import scripted


def test_a_rebuild_whose_target_dies_goes_to_another_one() -> None:
    with scripted(5) as script:
        world, lost = script.world, min(script.members())
        world.kill(script.machine(lost).process, power=True)

        def learners() -> list[int]:
            statuses = [status for each in world.chunkservers if each.serving for status in each.host.statuses()]
            return [node for status in statuses for node in status.membership.learners]

        assert script.within(30, learners)
        world.kill(script.machine(learners()[0]).process, power=True)
        assert script.within(120, lambda: lost not in script.members())
        assert script.goes_on()


def test_copies_for_a_dead_member_do_not_hold_up_those_that_replace_it() -> None:
    with scripted(3, copysets=16) as script:
        world, lost = script.world, min(script.members())
        world.kill(script.machine(lost).process, power=True)
        assert script.goes_on(60), "until the log lacks what it needs"
        world.chunkservers.append(StorageMachine(world, 4))
        world.chunkservers[-1].process.start()
        assert script.within(80, lambda: lost not in script.members())
        assert script.goes_on()
