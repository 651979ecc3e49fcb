"""Test creating, expanding, attaching and first writing volumes while one of three disks is permanently down."""

import errno

import pytest

from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.mds.view.reports import DiskState
from curve_storage.proto import mds_pb2 as pb
from curve_storage.replica_server.heartbeat import sender
from curve_storage.rpc import holder_messages
from curve_storage.units import GiB
from tests.simulation.cluster.scripted import WRITE, Script, drain, scripted
from tests.simulation.cluster.steady_load import retry_until_ready
from tests.simulation.cluster.world import StorageMachine


async def life_of_a_volume(cluster: Cluster) -> None:
    namespace = cluster.mds.namespace
    volume = pb.VolumeRef(path="/new")
    await retry_until_ready(lambda: namespace.CreateVolume(pb.CreateVolumeRequest(path="/new", size=GiB), timeout=5))
    await namespace.ExtendVolume(pb.ExtendVolumeRequest(volume=volume, size=2 * GiB), timeout=5)
    for node, offset in (("a", 0), ("b", GiB)):
        reply = await namespace.AttachVolume(
            pb.AttachVolumeRequest(volume=volume, holder=holder_messages.for_node(node), force=True), timeout=10
        )
        device = await BlockVolume.open(cluster, path="/new", epoch=reply.epoch, timeout=None)
        await device.write(offset, b"x" * WRITE)
        assert bytes(await device.read(0, WRITE)) == b"x" * WRITE
        await device.close()


def disk(script: Script, node: int) -> DiskState:
    return script.world.term().context.monitor.servers[node].beat.disk


def hangs(script: Script, node: int) -> None:
    script.machine(node).process.hang(True)
    assert script.within(15, lambda: disk(script, node) is DiskState.ERROR)


def dies(script: Script, node: int) -> None:
    script.world.kill(script.machine(node).process, power=False)


def fails(script: Script, node: int) -> None:
    machine = script.machine(node)
    machine.process.loop.call_soon(machine.report_disk_failure, OSError(errno.EIO, "Input/output error"))
    assert script.within(1, lambda: disk(script, node) is DiskState.ERROR)
    dies(script, node)


def said_full_last(script: Script, node: int) -> None:
    assert script.goes_on(1), "until its last heartbeat has arrived"
    script.world.term().context.monitor.servers[node].beat.disk = DiskState.FULL


def another_mds_leads(script: Script, _node: int) -> None:
    for machine in script.world.mds:
        script.world.kill(machine.process, power=False)
        machine.process.start()


@pytest.mark.parametrize(
    "events",
    [(hangs,), (fails,), (dies, said_full_last), (drain,), (fails, drain), (dies, another_mds_leads)],
    ids=lambda events: "-".join(event.__name__ for event in events),
)
def test_new_segments_are_writable_while_a_failed_disk_has_no_replacement(
    events: tuple, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sender, "HUNG_WRITE_SECONDS", 5.0)
    with scripted(3) as script:
        follower = min(script.members() - {script.world.term().context.monitor.leaders[1, 1].leader})
        for event in events:
            event(script, follower)
        assert script.goes_on(), "until it counts as lost"
        script.orders.append(life_of_a_volume)
        assert script.goes_on(4)


def test_the_first_copyset_that_is_rebuilt_does_not_get_all_new_chunks() -> None:
    with scripted(3, copysets=6) as script:
        world = script.world
        term = script.world.term()
        dies(script, 1)
        assert script.goes_on(), "until it counts as lost"
        world.chunkservers.append(StorageMachine(world, 4))
        world.chunkservers[-1].process.start()
        assert script.within(30, lambda: 4 in script.members())
        _, chosen = term.segments.choose(term.namespace.find_volume("/v", 0))
        assert len(set(chosen)) > 3
