"""Test a disk that hangs for a long time while its chunkserver stays responsive."""

import pytest

from curve_storage.consensus.host.peers import NOTICE_RETENTION_SECONDS
from curve_storage.mds.schedulers import relocation
from curve_storage.mds.view.model import ChunkServerView, ClusterView, CopysetView
from curve_storage.replica_server.disk import metadata_version
from curve_storage.replica_server.heartbeat import sender
from tests.simulation.cluster.scripted import Script, drain, scripted
from tests.simulation.cluster.world import StorageMachine


def a_follower(script: Script) -> int:
    return min(script.members() - {script.world.term().context.monitor.leaders[1, 1].leader})


def test_disk_that_hangs_and_then_fills_blocks_new_chunks_only_until_its_space_notice_expires() -> None:
    with scripted(3) as script:
        machine = script.machine(a_follower(script))
        pool = machine.server.pool
        machine.process.hang(True)
        # Declare all free files to be the reserve, so that the disk counts as full.
        pool._config = pool._config.model_copy(update={"reserve": pool.free})
        assert not script.goes_on()
        writes = script.writes
        assert script.within(NOTICE_RETENTION_SECONDS, lambda: script.writes > writes)
        assert script.goes_on()


def test_a_disk_that_hangs_while_its_log_is_full_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    with scripted(4) as script:
        node = a_follower(script)
        machine = script.machine(node)
        machine.process.hang(True)
        assert script.goes_on(50), "more than its log takes"
        machine.process.hang(False)
        assert script.within(10, lambda: machine.host.engine.log.stalled and not machine.host.syncing)
        machine.process.hang(True)
        monkeypatch.setattr(sender, "HUNG_WRITE_SECONDS", 5.0)
        assert script.within(40, lambda: node not in script.members())
        assert script.goes_on()


def test_disk_that_hangs_during_snapshot_install_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    with scripted(4) as script:
        node = a_follower(script)
        machine = script.machine(node)
        script.world.kill(machine.process, power=False)
        with monkeypatch.context() as haste:
            haste.setattr("tests.simulation.cluster.scripted.PAUSE", 0.02)
            assert script.goes_on(60), "more than the logs keep"
        run = machine.process.on_disk

        def on_disk(action, delay=None) -> None:
            """Delay the sync of the Raft snapshot by seconds, during which the WAL becomes idle."""
            run(action, 10.0 if syncs_the_copy() and not machine.host.syncing else delay)

        def syncs_the_copy() -> bool:
            groups = machine.host.engine.groups.values() if machine.serving else ()
            return any(group.installing and group.machine.checkpoint_lock.locked() for group in groups)

        monkeypatch.setattr(machine.process, "on_disk", on_disk)
        machine.process.start()
        assert script.within(10, syncs_the_copy)
        assert not script.within(5, lambda: not syncs_the_copy())
        machine.process.hang(True)
        monkeypatch.setattr(sender, "HUNG_WRITE_SECONDS", 5.0)
        monkeypatch.setattr(metadata_version, "_TIME_UPDATE_INTERVAL_MS", 5000)
        assert script.within(40, lambda: node not in script.members())
        assert script.goes_on()


def test_writes_blocked_by_a_full_disk_resume_after_that_disk_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    with scripted(3) as script:
        machine = script.machine(a_follower(script))
        pool = machine.server.pool
        pool._config = pool._config.model_copy(update={"reserve": 1000})
        assert not script.goes_on()
        machine.process.hang(True)
        monkeypatch.setattr(metadata_version, "_TIME_UPDATE_INTERVAL_MS", 5000)
        writes = script.writes
        assert script.within(3 * NOTICE_RETENTION_SECONDS, lambda: script.writes > writes + 32)


def test_only_spare_disk_replaces_a_hung_disk_before_a_draining_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sender, "HUNG_WRITE_SECONDS", 5.0)
    with scripted(3) as script:
        world = script.world
        drained, _, hung = world.term().context.tables.copysets[1, 1].members
        drain(script, drained)
        script.machine(hung).process.hang(True)
        assert script.goes_on(), "until it counts as failed"
        world.chunkservers.append(StorageMachine(world, 4))
        world.chunkservers[-1].process.start()
        assert script.within(60, lambda: hung not in script.members()), script.members()
        assert script.goes_on()


@pytest.mark.parametrize(("tried", "first"), [({}, 4), ({(1, 2): {5: 1}}, 3)])
def test_drain_waits_for_rebuild_of_a_failed_disk_unless_the_rebuild_is_stalled(tried: dict, first: int) -> None:
    nodes = {n: ChunkServerView(n, f"zone{n}", draining=n in (3, 4), failed=n == 4) for n in range(1, 6)}
    groups = [CopysetView((1, 1), (1, 2, 3), 1), CopysetView((1, 2), (1, 2, 4), 1)]
    view = ClusterView(nodes, {group.key: group for group in groups}, per_node=1)
    view.failed_attempts = tried
    assert [step.old for step in relocation.drain(view)] == [first]
