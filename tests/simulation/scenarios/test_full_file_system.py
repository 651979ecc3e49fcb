"""Test a chunkserver whose file system is filled by another program."""

from tests.simulation.cluster.scripted import scripted


def test_wal_retains_entries_while_a_full_file_system_prevents_checkpoints() -> None:
    with scripted(3) as script:
        world = script.world
        machine = script.machine(min(script.members() - {world.term().context.monitor.leaders[1, 1].leader}))
        machine.disk.room = 0
        (group,) = machine.host.engine.groups.values()
        filled = machine.process.monotonic()
        assert script.within(70, lambda: group.checkpointed_at > filled + 1)
        released = group.log.released
        world.kill(machine.process, power=True)
        machine.disk.room = None
        machine.process.start()
        assert script.within(10, lambda: machine.serving)
        assert machine.host.engine.group(group.id).machine.durable_index() >= released
        assert script.goes_on()
