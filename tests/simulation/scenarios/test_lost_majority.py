"""Test that copysets that have lost their majority do not delay the I/O of the other copysets."""

import pytest

from tests.simulation.cluster import simulation
from tests.simulation.cluster.persistent_faults import MAX_IO_WAIT, PersistentFault
from tests.simulation.cluster.steady_load import CHUNKS, write_waits
from tests.simulation.cluster.world import Violation, World

SECONDS = 25.0


@pytest.mark.timeout(600)
def test_healthy_copysets_serve_writes_while_others_have_no_majority() -> None:
    has_majority: list[bool] = []

    def lose_two_members_of_the_first_chunk(world: World) -> None:
        tables = world.term().context.tables
        (segments,) = tables.segments.values()
        segment = segments[0]
        members = [set(tables.copysets[segment.pool, copyset].members) for copyset in segment.copyset_ids()[:CHUNKS]]
        lost = set(sorted(members[0])[:2])
        has_majority.extend(not lost <= copyset for copyset in members)
        for machine in world.chunkservers:
            if machine.host.member_id in lost:
                world.kill(machine.process, power=True)

    waits = write_waits(lose_two_members_of_the_first_chunk, seconds=SECONDS, servers=5)[:CHUNKS]
    assert any(has_majority)
    assert [wait <= MAX_IO_WAIT for wait in waits] == has_majority, waits


@pytest.mark.timeout(600)
def test_simulation_reports_a_long_wait_of_a_copyset_that_counts_as_healthy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PersistentFault, "_excuse_copysets", lambda self: None)
    with pytest.raises(Violation, match=r"lost majority: #.* waited"):
        for seed in range(1, 9):
            simulation.run(seed, 300, "lost majority")
