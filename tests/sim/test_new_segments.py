"""Parts of a volume that were never written get their place while one disk of three has failed."""

from __future__ import annotations

import errno

import pytest
from scripted_cluster import WRITE, Script, scripted

from curve_storage.client.cluster import Cluster
from curve_storage.client.volume import BlockVolume
from curve_storage.mds.monitor import Disk
from curve_storage.proto import mds_pb2 as pb
from curve_storage.replica import heartbeat
from curve_storage.units import GiB


def writes_a_new_volume(script: Script) -> bool:
    async def write(cluster: Cluster) -> None:
        await cluster.mds.namespace.CreateVolume(pb.CreateVolumeRequest(path="/new", size=GiB), timeout=5)
        device = await BlockVolume.open(cluster, path="/new", patience=None)
        await device.write(0, b"x" * WRITE)

    script.orders.append(write)
    return script.goes_on(4)


@pytest.mark.parametrize("fault", ["hangs", "dies"])
def test_beside_a_failed_disk_that_nothing_can_replace(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(heartbeat, "HUNG_AFTER", 5.0)
    with scripted(3) as script:
        monitor = script.world.term().core.monitor
        follower = min(script.members() - {monitor.leaders[1, 1].leader})
        process, state = script.machine(follower).process, monitor.servers[follower]
        if fault == "hangs":
            process.hang(True)
        else:
            process.loop.call_soon(script.machine(follower).say_last_word, OSError(errno.EIO, "Input/output error"))
            assert script.within(1, lambda: state.beat.disk is Disk.ERROR)
            script.world.kill(process, power=False)
        assert script.within(15, lambda: state.beat.disk is Disk.ERROR)
        assert writes_a_new_volume(script)
