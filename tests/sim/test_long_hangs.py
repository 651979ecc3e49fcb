"""One disk hangs for long, and its process goes on talking."""

from __future__ import annotations

from scripted_cluster import Script, scripted

from curve_storage.consensus.peers import REMEMBERED


def a_follower(script: Script) -> int:
    return min(script.members() - {script.world.term().core.monitor.leaders[1, 1].leader})


def test_a_full_disk_that_hangs_holds_new_chunks_up_no_longer_than_a_dead_one() -> None:
    with scripted(3) as script:
        machine = script.machine(a_follower(script))
        pool = machine.server.pool
        machine.process.hang(True)
        pool._reserve = pool.free  # only the reserve is left
        assert not script.goes_on()
        writes = script.writes
        assert script.within(REMEMBERED, lambda: script.writes > writes)
        assert script.goes_on()
