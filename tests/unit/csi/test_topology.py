"""Tests for CSI topology with and without zones, as the external-provisioner and the kubelet interpret it."""

import asyncio
import os
from pathlib import Path

import pytest

from curve_csi.block.node import NodeService
from curve_csi.host.volumehost_client import VolumeHostClient
from curve_csi.kube.nodes import FixedNodes
from curve_csi.proto import csi_pb2 as csi
from curve_csi.proto import pluginregistration_pb2 as registration
from curve_csi.proto import pluginregistration_pb2_grpc
from curve_csi.server.registration import Registration, log, log_until_registered
from curve_csi.spec import topology
from curve_storage.errors import Unavailable
from curve_storage.rpc.channel import unix_channel

DRIVER = "block.csi.curve.io"
REACHABLE = f"topology.{DRIVER}/reachable"


def label(node: dict[str, str]) -> dict[str, str]:
    """Return the node's labels after the driver has registered.

    The kubelet copies topology segments into labels, and rejects the driver if an existing label has a different value
    (see updateTopologyLabels in pkg/volume/csi/nodeinfomanager).
    """
    named = topology.segments(node, DRIVER)
    assert all(node.get(key, value) == value for key, value in named.items()), "the kubelet refuses the driver"
    return {**node, **named}


def is_recreated(socket: Path) -> bool:
    """Return whether the socket file has been recreated. The caller must first set the old file's mtime to zero."""
    try:
        return socket.stat().st_mtime > 0
    except FileNotFoundError:
        return False


async def registered(socket: Path) -> str:
    """Return the driver name that the registration socket reports to the kubelet."""
    channel = unix_channel(socket)
    stub = pluginregistration_pb2_grpc.RegistrationStub(channel)
    info = await stub.GetInfo(registration.InfoRequest(), wait_for_ready=True)
    await channel.close()
    return str(info.name)


async def test_node_without_zone_still_reports_topology_segment(tmp_path: Path) -> None:
    """Without a segment, external-provisioner fails with `no topology key found for node` and creates no volume."""
    volumes = VolumeHostClient(str(tmp_path / "host.sock"))
    try:
        service = NodeService(volumes, FixedNodes({"n1": "", "n2": "z2"}), "n1", DRIVER)
        info = await service.NodeGetInfo(csi.NodeGetInfoRequest(), None)
        assert dict(info.accessible_topology.segments) == {REACHABLE: "true"}
        service = NodeService(volumes, FixedNodes({"n1": "", "n2": "z2"}), "n2", DRIVER)
        info = await service.NodeGetInfo(csi.NodeGetInfoRequest(), None)
        assert dict(info.accessible_topology.segments) == {REACHABLE: "true", topology.ZONE: "z2"}
    finally:
        await volumes.close()


def test_node_registration_succeeds_after_zone_change() -> None:
    node = label({"kubernetes.io/hostname": "n1"})
    node = label({**node, topology.ZONE: "z1"})
    node = label({**node, topology.ZONE: "z2"})
    del node[topology.ZONE]
    label(node)


def test_allowed_topologies_may_name_the_zone() -> None:
    """The provisioner passes on the StorageClass's allowed segments, which the selected node must have."""
    allowed = {topology.ZONE: "z1"}
    assert allowed.items() <= topology.segments({topology.ZONE: "z1"}, DRIVER).items()
    assert topology.zones([allowed]) == [allowed]


def test_volume_topology_lists_each_requested_zone_once() -> None:
    nodes = [topology.segments({topology.ZONE: zone} if zone else {}, DRIVER) for zone in ("z2", "z1", "z2", "")]
    assert topology.zones(nodes) == [{topology.ZONE: "z1"}, {topology.ZONE: "z2"}]
    assert topology.zones(nodes[3:]) == [], "no zone to be bound to: usable everywhere"


async def test_driver_reregisters_when_node_gets_a_zone(tmp_path: Path) -> None:
    labels: dict[str, str] = {}
    reads = 0

    async def facts() -> dict[str, str]:
        nonlocal reads
        reads += 1
        if reads == 2:
            raise Unavailable("Kubernetes does not answer")
        return topology.segments(labels, DRIVER)

    made = Registration(tmp_path, DRIVER, "/plugins/csi.sock")
    await made.open()
    socket = tmp_path / f"{DRIVER}-reg.sock"
    os.utime(socket, (0, 0))
    following = asyncio.create_task(made.keep_registered(facts, period=0.001))
    try:
        async with asyncio.timeout(10):
            while reads < 5:
                await asyncio.sleep(0.001)
            assert socket.stat().st_mtime == 0, "nothing has changed"
            labels[topology.ZONE] = "z1"
            while not is_recreated(socket):
                await asyncio.sleep(0.001)
            assert await registered(socket) == DRIVER
    finally:
        following.cancel()
        await made.close()
    assert not socket.exists()


async def test_driver_reregisters_after_failed_first_node_lookup(tmp_path: Path) -> None:
    """The zone may have been set between the kubelet's query and the first successful lookup."""
    made = Registration(tmp_path, DRIVER, "/csi/csi.sock")
    reads = 0

    async def facts() -> dict[str, str]:
        nonlocal reads
        reads += 1
        if reads == 1:
            raise Unavailable("the API server does not answer", todo="")
        return topology.segments({topology.ZONE: "z1"}, DRIVER)

    await made.open()
    socket = tmp_path / f"{DRIVER}-reg.sock"
    os.utime(socket, (0, 0))
    following = asyncio.create_task(made.keep_registered(facts, period=0.001))
    try:
        async with asyncio.timeout(10):
            while not is_recreated(socket):
                await asyncio.sleep(0.001)
    finally:
        following.cancel()
        await made.close()


async def test_failed_kubelet_registration_is_retried(tmp_path: Path) -> None:
    """Until then the kubelet does not know the driver, so no volume can be used on the node."""
    # The names are short because the path of a Unix socket is limited to 107 bytes.
    directory = tmp_path / "r"
    away = tmp_path / "a"
    directory.mkdir()
    made = Registration(directory, DRIVER, "/csi/csi.sock")
    labels: dict[str, str] = {}
    reads = 0
    reachable = True

    async def facts() -> dict[str, str]:
        nonlocal reads
        reads += 1
        if not reachable:
            raise Unavailable("the API server does not answer")
        return topology.segments(labels, DRIVER)

    async def looks(more: int) -> None:
        wanted = reads + more
        while reads < wanted:
            assert not following.done(), "nobody tries again"
            await asyncio.sleep(0.001)

    await made.open()
    following = asyncio.create_task(made.keep_registered(facts, period=0.001))
    try:
        async with asyncio.timeout(10):
            await looks(2)
            directory.rename(away)
            # Replace the directory with a file, so that the socket cannot be created.
            directory.touch()
            labels[topology.ZONE] = "z1"
            with pytest.raises(OSError):
                while True:
                    _, writer = await asyncio.open_unix_connection(away / f"{DRIVER}-reg.sock")
                    writer.close()
                    await asyncio.sleep(0.001)
            # The kubelet has dropped the driver, so the driver must register again even while the API server is
            # unreachable.
            reachable = False
            directory.unlink()
            away.rename(directory)
            while not (directory / f"{DRIVER}-reg.sock").exists():
                assert not following.done(), "nobody tries again"
                await asyncio.sleep(0.001)
            assert await registered(directory / f"{DRIVER}-reg.sock") == DRIVER
    finally:
        following.cancel()
        await made.close()


async def test_driver_registers_again_until_the_kubelet_accepts_it(tmp_path: Path) -> None:
    made = Registration(tmp_path, DRIVER, "/csi/csi.sock")
    socket = tmp_path / f"{DRIVER}-reg.sock"

    async def is_reopened_by_next_check() -> bool:
        checked = asyncio.Event()

        async def get_topology() -> dict[str, str]:
            checked.set()
            return {}

        os.utime(socket, (0, 0))
        checking = asyncio.create_task(made.keep_registered(get_topology))
        await asyncio.wait_for(checked.wait(), 30)
        checking.cancel()
        return socket.stat().st_mtime > 0

    async def notify(*, accepted: bool) -> None:
        async with unix_channel(socket) as channel:
            status = registration.RegistrationStatus(plugin_registered=accepted)
            await pluginregistration_pb2_grpc.RegistrationStub(channel).NotifyRegistrationStatus(status)

    await made.open()
    try:
        assert not await is_reopened_by_next_check(), "no kubelet watches this directory"
        await notify(accepted=False)
        assert await is_reopened_by_next_check()
        assert await is_reopened_by_next_check(), "the kubelet has missed the new socket"
        await notify(accepted=True)
        assert not await is_reopened_by_next_check()
    finally:
        await made.close()


async def test_missing_kubelet_directory_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    said: asyncio.Queue[str] = asyncio.Queue()
    monkeypatch.setattr(log, "error", lambda text, hint: said.put_nowait(hint))
    made = [Registration(tmp_path / name, "d", "/csi/csi.sock") for name in "ab"]
    await made[1].open()
    complaining = asyncio.create_task(log_until_registered(made, period=0.001))
    try:
        async with asyncio.timeout(10), unix_channel(tmp_path / "b" / "d-reg.sock") as channel:
            assert "otherKubeletDirs" in await said.get()
            status = registration.RegistrationStatus(plugin_registered=True)
            await pluginregistration_pb2_grpc.RegistrationStub(channel).NotifyRegistrationStatus(status)
            await complaining
    finally:
        complaining.cancel()
        await made[1].close()
