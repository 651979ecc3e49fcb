"""Test local volumes through the block driver, with real daemons and mounts. The other node only has a chunkserver."""

import os
import signal
import subprocess
from collections.abc import Iterator
from typing import Any

import grpc
import pytest

from curve_csi.proto import csi_pb2 as csi
from curve_csi.spec.topology import node_key
from curve_storage.playground import Playground
from curve_storage.playground.layout import NODE
from curve_storage.units import GiB
from tests.integration.csi.block_driver import MOUNTED, SHARED, TIMEOUT, BlockDriver, call, running
from tests.integration.volumehost.conftest import until

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(600), pytest.mark.slow]
KEY = node_key("block.csi.curve.io")
OTHER = "other"


@pytest.fixture(scope="module")
def driver(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BlockDriver]:
    with running(tmp_path_factory.mktemp("local"), (f"local@{NODE}", f"local@{OTHER}")) as made:
        made.restart("--local-volumes")
        yield made


def create(driver: BlockDriver, name: str, node: str, source: Any = None, gib: int = 1, **fields: Any) -> csi.Volume:
    defaults = {
        "capacity_range": {"required_bytes": gib * GiB},
        "volume_capabilities": [MOUNTED],
        "parameters": {"pool": "local", "onDelete": "purge", "fsType": "xfs", "encrypted": "true", "iops": "5000"},
        "accessibility_requirements": {"preferred": [{"segments": {KEY: each}} for each in (node, OTHER)]},
    }
    request = csi.CreateVolumeRequest(name=name, volume_content_source=source, **defaults | fields)
    return call(driver.controller.CreateVolume, request).volume


def nodes_of(volume: csi.Volume) -> list[str]:
    return [each.segments[KEY] for each in volume.accessible_topology]


def capacity(driver: BlockDriver, node: str) -> int:
    request = csi.GetCapacityRequest(parameters={"pool": "local"}, accessible_topology={"segments": {KEY: node}})
    return call(driver.controller.GetCapacity, request).available_capacity


def test_volume_stays_on_the_node_on_which_it_was_first_created(driver: BlockDriver) -> None:
    assert call(driver.node.NodeGetInfo, csi.NodeGetInfoRequest()).accessible_topology.segments[KEY] == NODE
    volume = create(driver, "first", OTHER)
    assert nodes_of(volume) == [OTHER]
    assert [create(driver, "first", node) for node in (OTHER, NODE, "diskless")] == [volume] * 3
    with pytest.raises(grpc.RpcError, match=f"local to node {OTHER}"), driver.staged(volume):
        pass
    with pytest.raises(grpc.RpcError, match="cannot be shared"):
        create(driver, "shared", NODE, volume_capabilities=[SHARED])
    with pytest.raises(grpc.RpcError, match="WaitForFirstConsumer"):
        create(driver, "immediate", NODE, accessibility_requirements=None)
    with pytest.raises(grpc.RpcError, match="names a node"):
        driver.create("named", pool=f"local@{NODE}")


def test_data_is_copied_between_nodes_and_pools_unless_the_node_is_full(driver: BlockDriver) -> None:
    volume = create(driver, "source", NODE)
    with driver.staged(volume) as path:
        (path / "file").write_text("kept")
        grown = {"volume_id": volume.volume_id, "capacity_range": {"required_bytes": 2 * GiB}}
        call(driver.controller.ControllerExpandVolume, csi.ControllerExpandVolumeRequest(**grown))
        call(driver.node.NodeExpandVolume, csi.NodeExpandVolumeRequest(**grown, volume_path=str(path)))
        assert os.statvfs(path).f_blocks * os.statvfs(path).f_frsize > GiB
    snapshot = driver.snapshot(volume, "snapshot")
    backup = driver.snapshot(volume, "backup", "backup")
    for source in (None, snapshot, backup):
        for node in (NODE, OTHER, "diskless"):
            with pytest.raises(grpc.RpcError, match="RESOURCE_EXHAUSTED"):
                create(driver, "moved", node, source, gib=1000)

    moved = create(driver, "moved", OTHER, snapshot)
    replicated = driver.create("replicated", driver.snapshot(moved, "of-moved"), encrypted="true")
    assert (nodes_of(moved), nodes_of(replicated)) == ([OTHER], [])
    sources = {"clone": snapshot, "restored": backup, "back": {"volume": {"volume_id": replicated.volume_id}}}
    for name, source in sources.items():
        copy = create(driver, name, NODE, source)
        assert nodes_of(copy) == [NODE]
        with driver.staged(copy) as path:
            assert (path / "file").read_text() == "kept", name


def test_lost_disk_affects_only_its_volumes_which_can_be_removed_once_it_is_declared_lost(driver: BlockDriver) -> None:
    def problems(volume: csi.Volume) -> list[int]:
        request = csi.ControllerGetVolumeHealthRequest(volume_id=volume.volume_id)
        health = call(driver.controller.ControllerGetVolumeHealth, request).volume_health
        return [each.status for each in health.health_statuses]

    lost = create(driver, "lost", NODE)
    others = [create(driver, "elsewhere", OTHER), driver.create("plain")]
    snapshot = driver.snapshot(lost, "of-lost")["snapshot"]
    with driver.staged(lost) as path:
        os.kill(Playground(driver.layout.directory, print).identity("chunkserver2").pid, signal.SIGKILL)
        writer = subprocess.Popen(["dd", "if=/dev/urandom", f"of={path}/file", "count=8", "conv=fsync"])
        until(lambda: problems(lost) == [csi.INACCESSIBLE], "the loss is reported", TIMEOUT)
        assert [problems(each) for each in others] == [[], []]
        with pytest.raises(grpc.RpcError, match="RESOURCE_EXHAUSTED"):
            create(driver, "late", NODE)
        assert capacity(driver, NODE) == 0 < capacity(driver, OTHER)

        rescue = driver.command("rescue", NODE, "--yes")
        until(lambda: subprocess.run(rescue, check=False).returncode == 0, "the disk is declared lost", TIMEOUT)
        assert writer.wait(TIMEOUT) != 0
        assert problems(lost) == [csi.INACCESSIBLE] and [problems(each) for each in others] == [[], []]
    assert not driver.curve("volume", "attachments")
    call(driver.controller.DeleteVolume, csi.DeleteVolumeRequest(volume_id=lost.volume_id))
    call(driver.controller.DeleteSnapshot, csi.DeleteSnapshotRequest(**snapshot))
