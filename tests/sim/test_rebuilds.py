"""Rebuilds end under steady writes, whoever does not answer."""

from __future__ import annotations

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
