"""Tests for a process that serves both CSI drivers."""

import tempfile

import pytest

from curve_csi.main import Driver
from curve_csi.options import parse
from curve_csi.proto import csi_pb2, csi_pb2_grpc, pluginregistration_pb2, pluginregistration_pb2_grpc
from curve_storage.errors import ConfigError
from curve_storage.rpc.channel import unix_channel


async def test_each_driver_has_its_own_socket_topology_and_registration() -> None:
    # The paths of pytest's directories are too long for sockets.
    with tempfile.TemporaryDirectory() as top:
        line = f"node --endpoint=unix:{top}/block --fs-endpoint=unix:{top}/fs --registration-dir={top} --node-id=n1"
        driver = Driver(parse([*line.split(), "--node=n1=a", f"--mounts-dir={top}/mounts", f"--volumehost={top}/host"]))
        await driver.start()
        try:
            for kind in ("block", "fs"):
                name = f"{kind}.csi.curve.io"
                async with unix_channel(f"{top}/{kind}") as channel:
                    plugin = await csi_pb2_grpc.IdentityStub(channel).GetPluginInfo(csi_pb2.GetPluginInfoRequest())
                    node = await csi_pb2_grpc.NodeStub(channel).NodeGetInfo(csi_pb2.NodeGetInfoRequest())
                assert (plugin.name, bool(node.accessible_topology.segments)) == (name, kind == "block")
                async with unix_channel(f"{top}/{name}-reg.sock") as channel:
                    stub = pluginregistration_pb2_grpc.RegistrationStub(channel)
                    offered = await stub.GetInfo(pluginregistration_pb2.InfoRequest())
                assert (offered.name, offered.endpoint) == (name, f"/var/lib/kubelet/plugins/{name}/csi.sock")
        finally:
            await driver.stop()


@pytest.mark.parametrize("given", ["--fs-endpoint=unix:/a", "--fs-endpoint=unix:/b --kind=fs", "--fs-endpoint=tcp:b"])
def test_second_driver_needs_another_kind_and_another_unix_socket(given: str) -> None:
    with pytest.raises(ConfigError, match="--fs-endpoint"):
        parse(["node", "--node-id=n1", "--endpoint=unix:/a", *given.split()])
