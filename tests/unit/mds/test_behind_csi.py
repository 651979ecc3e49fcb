"""Tests for the CSI controller against the real MDS services: capacity, expansion and attachment conflicts."""

import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import msgspec
import pytest
from grpc import aio

from curve_csi.block.backend import BlockBackend
from curve_csi.block.controller import ControllerService
from curve_csi.kube.nodes import FixedNodes
from curve_csi.proto import csi_pb2 as csi
from curve_csi.proto import csi_pb2_grpc
from curve_csi.server.interceptor import CsiInterceptor
from curve_csi.spec.topology import node_key
from curve_storage.clock import ManualClock
from curve_storage.mds.api.cluster_service import add_services
from curve_storage.mds.leader_term import LeaderTerm
from curve_storage.proto import mds_pb2 as mds
from curve_storage.rpc.channel import unix_channel
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.rpc.server import create_server, listen
from curve_storage.units import GiB

Cluster = Any  # At run time, this is conftest.MiniCluster.
DRIVER = "block.csi.curve.io"


class Leading:
    """A stub election in which this MDS is the only member and the leader."""

    def __init__(self, term: LeaderTerm, address: str) -> None:
        self._term = term
        self._address = address

    def term(self) -> LeaderTerm:
        return self._term

    def leader(self) -> tuple[str, str]:
        return "m1", self._address

    async def members(self) -> list[tuple[str, str]]:
        return [self.leader()]


class Driver:
    def __init__(self, client: MdsClient, channel: aio.Channel) -> None:
        self.mds = client
        self.controller: csi_pb2_grpc.ControllerAsyncStub = csi_pb2_grpc.ControllerStub(channel)

    async def create(self, name: str, size: int) -> str:
        request = csi.CreateVolumeRequest(
            name=name, capacity_range=csi.CapacityRange(required_bytes=size), volume_capabilities=[block()]
        )
        return (await self.controller.CreateVolume(request)).volume.volume_id

    async def grow(self, volume: str, size: int) -> int:
        wanted = csi.CapacityRange(required_bytes=size)
        request = csi.ControllerExpandVolumeRequest(volume_id=volume, capacity_range=wanted)
        return (await self.controller.ControllerExpandVolume(request)).capacity_bytes

    async def attach(self, volume: str, node: str) -> int:
        request = csi.ControllerPublishVolumeRequest(volume_id=volume, node_id=node, volume_capability=block())
        return int((await self.controller.ControllerPublishVolume(request)).publish_context["epoch"])


def block() -> csi.VolumeCapability:
    mode = csi.VolumeCapability.AccessMode
    return csi.VolumeCapability(
        block=csi.VolumeCapability.BlockVolume(), access_mode=mode(mode=mode.SINGLE_NODE_WRITER)
    )


@pytest.fixture
def clock() -> ManualClock:
    """Use a present-day clock, because messages cannot encode times before 1970."""
    return ManualClock()


@pytest.fixture
async def driver(pooled: Cluster, tmp_path: Path) -> AsyncIterator[Driver]:
    back = create_server()
    front = create_server(interceptors=[CsiInterceptor()])
    address = f"unix:{tmp_path / 'mds.sock'}"
    add_services(back, Leading(pooled.term, address))
    listen(back, address)
    await back.start()
    client = MdsClient([address])
    controller = ControllerService(BlockBackend(client, DRIVER), FixedNodes({"n1": "", "n2": ""}))
    csi_pb2_grpc.add_ControllerServicer_to_server(controller, front)
    listen(front, f"unix:{tmp_path / 'csi.sock'}")
    await front.start()
    channel = unix_channel(tmp_path / "csi.sock")
    try:
        yield Driver(client, channel)
    finally:
        await channel.close()
        await front.stop(None)
        await client.close()
        await back.stop(None)


@pytest.mark.parametrize("over_provisioning", [1.0, 2.5])
async def test_get_capacity_reports_largest_volume_that_can_be_created(
    driver: Driver, pooled: Cluster, over_provisioning: float
) -> None:
    core = pooled.term.context
    core.config = core.config.model_copy(update={"over_provisioning": over_provisioning})
    await driver.create("first", 7 * GiB)
    for name in ("second", "third"):
        said = await driver.controller.GetCapacity(csi.GetCapacityRequest())
        largest = said.maximum_volume_size.value
        assert largest <= said.available_capacity < largest + GiB
        with pytest.raises(aio.AioRpcError) as refused:
            await driver.create(name, largest + GiB)
        assert refused.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        if name == "second":
            assert largest == int(100 * over_provisioning - 7) * GiB
            await driver.create(name, largest)
    assert largest == 0


@pytest.mark.parametrize("key", [node_key(DRIVER), "zone"])
async def test_scheduler_leaves_the_admission_to_a_replicated_pool_to_the_mds(driver: Driver, key: str) -> None:
    """GetCapacity does not limit a volume's size, because a restored PVC may reuse the space of a deleted one."""
    await driver.create("large", 70 * GiB)
    request = csi.GetCapacityRequest(accessible_topology={"segments": {key: "n1"}})
    reply = await driver.controller.GetCapacity(request)
    assert reply.available_capacity == 30 * GiB and reply.maximum_volume_size.value >= 70 * GiB


async def test_oversized_expansion_can_be_retried_with_smaller_size(driver: Driver) -> None:
    volume = await driver.create("grows", GiB)
    with pytest.raises(aio.AioRpcError) as refused:
        await driver.grow(volume, 50 * 1024 * GiB)
    assert refused.value.code() is grpc.StatusCode.OUT_OF_RANGE, "external-resizer repeats the old size for ever"
    assert "set the PVC to a smaller size" in str(refused.value.details())
    assert await driver.grow(volume, 2 * GiB) == 2 * GiB


async def test_command_in_attach_error_releases_volume_from_lost_node(driver: Driver, pooled: Cluster) -> None:
    volume = await driver.create("held", GiB)
    first = await driver.attach(volume, "n1")
    entry = next(e for e in pooled.term.context.tables.entries.values() if e.name == "held")
    # Simulate that n1 has opened the volume for writing.
    await pooled.term.context.state.commit(msgspec.structs.replace(entry, generation=1))
    with pytest.raises(aio.AioRpcError) as refused:
        await driver.attach(volume, "n2")
    assert refused.value.code() is grpc.StatusCode.FAILED_PRECONDITION
    told = re.search(r"`curve volume release (\S+)`", str(refused.value.details()))
    assert told is not None, refused.value.details()
    await driver.mds.namespace.ReleaseVolume(mds.ReleaseVolumeRequest(volume=mds.VolumeRef(path=told[1])))
    assert await driver.attach(volume, "n2") > first, "the old node is fenced"


@pytest.mark.parametrize(("parameters", "ownership"), [({}, "automatic"), ({"writeOwnership": "explicit"}, "explicit")])
async def test_read_write_many_volume_is_published_to_each_node_separately(
    pooled: Cluster, driver: Driver, parameters: dict[str, str], ownership: str
) -> None:
    controller = driver.controller
    many = csi.VolumeCapability(block={}, access_mode={"mode": "MULTI_NODE_MULTI_WRITER"})
    create = csi.CreateVolumeRequest(name="v", volume_capabilities=[many], parameters=parameters)
    volume = (await controller.CreateVolume(create)).volume

    async def published() -> list[str]:
        return list((await controller.ListVolumes(csi.ListVolumesRequest())).entries[0].status.published_node_ids)

    for node in ("n1", "n2"):
        request = csi.ControllerPublishVolumeRequest(
            volume_id=volume.volume_id, node_id=node, volume_capability=many, volume_context=volume.volume_context
        )
        assert (await controller.ControllerPublishVolume(request)).publish_context["shared"] == ownership
    assert await published() == ["n1", "n2"]
    await controller.ControllerUnpublishVolume(
        csi.ControllerUnpublishVolumeRequest(volume_id=volume.volume_id, node_id="n1")
    )
    assert await published() == ["n2"]
