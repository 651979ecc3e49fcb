"""Tests for the CSI controller and its request log over real gRPC, with a fake MDS."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc import aio

from curve_csi.block.backend import BlockBackend
from curve_csi.block.controller import ControllerService
from curve_csi.kube.nodes import FixedNodes
from curve_csi.proto import csi_pb2 as csi
from curve_csi.proto import csi_pb2_grpc
from curve_csi.server.identity import IdentityService
from curve_csi.server.interceptor import CsiInterceptor, redact
from curve_storage.errors import AlreadyExists, InUse, NotFound
from curve_storage.proto import mds_pb2 as mds
from curve_storage.proto import mds_pb2_grpc
from curve_storage.rpc.channel import unix_channel
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.rpc.server import create_server, listen
from curve_storage.units import GiB, MiB

DRIVER = "block.csi.curve.io"
Mode = csi.VolumeCapability.AccessMode


class FakeMds(mds_pb2_grpc.NamespaceServicer, mds_pb2_grpc.TopologyServicer, mds_pb2_grpc.AdminServicer):
    """A fake MDS that keeps volumes in a dict and enforces the rules that the driver relies on."""

    def __init__(self) -> None:
        self.volumes: dict[str, mds.Volume] = {}
        self.health = "healthy"

    def _find(self, ref: mds.VolumeRef) -> mds.Volume:
        for volume in self.volumes.values():
            if (ref.id and volume.id == ref.id) or (ref.path and volume.path == ref.path):
                return volume
        raise NotFound("no such volume", where=ref.path or str(ref.id))

    async def CreateVolume(self, request: mds.CreateVolumeRequest, context: Any) -> mds.VolumeReply:
        found = self.volumes.get(request.path)
        if found is not None and found.size != request.size:
            raise AlreadyExists("exists", where=request.path)
        if found is None:
            found = mds.Volume(
                id=len(self.volumes) + 1, path=request.path, size=request.size, owner=request.owner,
                pool=request.pool or "default", epoch=1, labels=request.labels, throttle=request.throttle,
            )  # fmt: skip
            self.volumes[request.path] = found
        return mds.VolumeReply(volume=found)

    async def GetVolume(self, request: mds.GetVolumeRequest, context: Any) -> mds.VolumeReply:
        return mds.VolumeReply(volume=self._find(request.volume))

    async def DeleteVolume(self, request: mds.DeleteVolumeRequest, context: Any) -> mds.Empty:
        volume = self._find(request.volume)
        if volume.HasField("holder"):
            raise InUse(f"attached to {volume.holder.name}", where=volume.path)
        del self.volumes[volume.path]
        return mds.Empty()

    async def ExtendVolume(self, request: mds.ExtendVolumeRequest, context: Any) -> mds.VolumeReply:
        volume = self._find(request.volume)
        volume.size = max(volume.size, request.size)
        return mds.VolumeReply(volume=volume)

    async def UpdateVolume(self, request: mds.UpdateVolumeRequest, context: Any) -> mds.VolumeReply:
        volume = self._find(request.volume)
        volume.throttle.CopyFrom(request.throttle)
        return mds.VolumeReply(volume=volume)

    async def AttachVolume(self, request: mds.AttachVolumeRequest, context: Any) -> mds.AttachVolumeReply:
        volume = self._find(request.volume)
        if volume.HasField("holder") and volume.holder != request.holder:
            raise InUse(f"attached to {volume.holder.name}", where=volume.path)
        if not volume.HasField("holder"):
            volume.epoch += 1
        volume.holder.CopyFrom(request.holder)
        volume.read_only_attach = request.read_only
        return mds.AttachVolumeReply(volume=volume, epoch=volume.epoch)

    async def ReleaseVolume(self, request: mds.ReleaseVolumeRequest, context: Any) -> mds.VolumeReply:
        volume = self._find(request.volume)
        if not request.HasField("holder") or request.holder == volume.holder:
            volume.ClearField("holder")
        return mds.VolumeReply(volume=volume)

    async def ListDirectory(self, request: mds.ListDirectoryRequest, context: Any) -> mds.ListDirectoryReply:
        entries = [self.volumes[path] for path in sorted(self.volumes) if path > request.start_after]
        limit = request.limit or len(entries)
        return mds.ListDirectoryReply(entries=entries[:limit], more=len(entries) > limit)

    async def ListPools(self, request: mds.Empty, context: Any) -> mds.ListPoolsReply:
        pools = [mds.Pool(id=1, name="default", capacity=100, allocated=30, left=70)]
        return mds.ListPoolsReply(pools=pools)

    async def GetStatus(self, request: mds.Empty, context: Any) -> mds.StatusReply:
        reasons = [] if self.health == "healthy" else [mds.Reason(critical=self.health == "unavailable")]
        return mds.StatusReply(cluster_id="test", health=self.health, reasons=reasons)


class ControllerHarness:
    def __init__(self, small: FakeMds, channel: aio.Channel) -> None:
        self.mds = small
        self.controller: csi_pb2_grpc.ControllerAsyncStub = csi_pb2_grpc.ControllerStub(channel)
        self.identity: csi_pb2_grpc.IdentityAsyncStub = csi_pb2_grpc.IdentityStub(channel)


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[ControllerHarness]:
    small = FakeMds()
    back = create_server()
    mds_pb2_grpc.add_NamespaceServicer_to_server(small, back)
    mds_pb2_grpc.add_TopologyServicer_to_server(small, back)
    mds_pb2_grpc.add_AdminServicer_to_server(small, back)
    port = listen(back, "127.0.0.1:0")
    await back.start()
    client = MdsClient([f"127.0.0.1:{port}"])
    backend = BlockBackend(client, DRIVER)
    front = create_server(interceptors=[CsiInterceptor()])
    controller = ControllerService(backend, FixedNodes({"n1": "z1", "n2": "z2"}))
    csi_pb2_grpc.add_ControllerServicer_to_server(controller, front)
    csi_pb2_grpc.add_IdentityServicer_to_server(IdentityService(DRIVER, lambda: asyncio.sleep(0, True)), front)
    listen(front, f"unix:{tmp_path / 'csi.sock'}")
    await front.start()
    channel = unix_channel(tmp_path / "csi.sock")
    try:
        yield ControllerHarness(small, channel)
    finally:
        await channel.close()
        await front.stop(None)
        await client.close()
        await back.stop(None)


def mountable() -> csi.VolumeCapability:
    made = csi.VolumeCapability(access_mode=Mode(mode=Mode.SINGLE_NODE_WRITER))
    made.mount.fs_type = "ext4"
    return made


def creation(name: str = "pvc-1", size: int = GiB, **more: Any) -> csi.CreateVolumeRequest:
    return csi.CreateVolumeRequest(
        name=name,
        capacity_range=csi.CapacityRange(required_bytes=size),
        volume_capabilities=[mountable()],
        **more,
    )


async def code_of(call: Any) -> grpc.StatusCode:
    with pytest.raises(aio.AioRpcError) as caught:
        await call
    return caught.value.code()


async def test_create_is_idempotent_and_refuses_another_size(world: ControllerHarness) -> None:
    one = (await world.controller.CreateVolume(creation())).volume
    assert (await world.controller.CreateVolume(creation())).volume == one
    assert one.capacity_bytes == GiB
    assert await code_of(world.controller.CreateVolume(creation(size=5 * GiB))) == grpc.StatusCode.ALREADY_EXISTS
    assert await code_of(world.controller.CreateVolume(creation(name=""))) == grpc.StatusCode.INVALID_ARGUMENT


@pytest.mark.parametrize("named", ["test", "not-an-id", "0a" * 16])
async def test_storage_class_of_another_cluster_is_rejected(world: ControllerHarness, named: str) -> None:
    request = creation()
    request.parameters["clusterID"] = named
    if named != "test":
        assert await code_of(world.controller.CreateVolume(request)) == grpc.StatusCode.INVALID_ARGUMENT
        assert not world.mds.volumes
    else:
        await world.controller.CreateVolume(request)


async def test_publish_returns_epoch_and_allows_only_one_node(world: ControllerHarness) -> None:
    volume = (await world.controller.CreateVolume(creation())).volume
    request = csi.ControllerPublishVolumeRequest(
        volume_id=volume.volume_id, node_id="n1", volume_capability=mountable()
    )
    first = await world.controller.ControllerPublishVolume(request)
    assert first.publish_context["epoch"] == "2"
    assert await world.controller.ControllerPublishVolume(request) == first
    request.readonly = True
    assert await code_of(world.controller.ControllerPublishVolume(request)) == grpc.StatusCode.ALREADY_EXISTS
    request.readonly = False
    request.node_id = "n2"
    assert await code_of(world.controller.ControllerPublishVolume(request)) == grpc.StatusCode.FAILED_PRECONDITION
    request.node_id = "n9"
    assert await code_of(world.controller.ControllerPublishVolume(request)) == grpc.StatusCode.NOT_FOUND
    delete = csi.DeleteVolumeRequest(volume_id=volume.volume_id)
    assert await code_of(world.controller.DeleteVolume(delete)) == grpc.StatusCode.FAILED_PRECONDITION
    release = csi.ControllerUnpublishVolumeRequest(volume_id=volume.volume_id, node_id="n1")
    await world.controller.ControllerUnpublishVolume(release)
    await world.controller.ControllerUnpublishVolume(release)
    request.node_id = "n2"
    second = await world.controller.ControllerPublishVolume(request)
    assert int(second.publish_context["epoch"]) > int(first.publish_context["epoch"])


async def test_publish_context_reports_whether_volume_was_written(world: ControllerHarness) -> None:
    volume = (await world.controller.CreateVolume(creation())).volume
    request = csi.ControllerPublishVolumeRequest(
        volume_id=volume.volume_id, node_id="n1", volume_capability=mountable()
    )
    assert (await world.controller.ControllerPublishVolume(request)).publish_context["written"] == "false"
    next(iter(world.mds.volumes.values())).allocated = GiB
    assert (await world.controller.ControllerPublishVolume(request)).publish_context["written"] == "true"


async def test_unknown_volume_id_is_ignored_by_delete_and_unpublish_but_fails_expand(world: ControllerHarness) -> None:
    for unknown in ("nonsense", "1.other.default.1", "1.test.default.77"):
        await world.controller.DeleteVolume(csi.DeleteVolumeRequest(volume_id=unknown))
        await world.controller.ControllerUnpublishVolume(csi.ControllerUnpublishVolumeRequest(volume_id=unknown))
        request = csi.ControllerExpandVolumeRequest(
            volume_id=unknown, capacity_range=csi.CapacityRange(required_bytes=GiB)
        )
        assert await code_of(world.controller.ControllerExpandVolume(request)) == grpc.StatusCode.NOT_FOUND


async def test_list_volumes_paginates_and_rejects_bad_token(world: ControllerHarness) -> None:
    for number in range(5):
        await world.controller.CreateVolume(creation(f"pvc-{number}"))
    seen: list[str] = []
    token = ""
    while True:
        page = await world.controller.ListVolumes(csi.ListVolumesRequest(max_entries=2, starting_token=token))
        seen += [entry.volume.volume_context["path"] for entry in page.entries]
        token = page.next_token
        if not token:
            break
    assert seen == [f"/csi/pvc-{number}" for number in range(5)]
    bad = csi.ListVolumesRequest(starting_token="invalid-token")
    assert await code_of(world.controller.ListVolumes(bad)) == grpc.StatusCode.ABORTED


async def test_controller_expands_volume_and_reports_capacity_and_health(world: ControllerHarness) -> None:
    volume = (await world.controller.CreateVolume(creation())).volume
    request = csi.ControllerExpandVolumeRequest(
        volume_id=volume.volume_id, capacity_range=csi.CapacityRange(required_bytes=2 * GiB + 1)
    )
    reply = await world.controller.ControllerExpandVolume(request)
    assert (reply.capacity_bytes, reply.node_expansion_required) == (2 * GiB + MiB, True)
    capacity = await world.controller.GetCapacity(csi.GetCapacityRequest())
    assert capacity.available_capacity == 70
    world.mds.health = "unavailable"
    health = await world.controller.ControllerGetVolumeHealth(
        csi.ControllerGetVolumeHealthRequest(volume_id=volume.volume_id)
    )
    assert health.volume_health.health_statuses[0].status == csi.INACCESSIBLE
    listed = await world.controller.ListVolumes(csi.ListVolumesRequest())
    assert listed.entries[0].status.volume_condition.abnormal


async def test_volume_has_zone_topology_only_if_storage_class_requests_it(world: ControllerHarness) -> None:
    key = "topology.kubernetes.io/zone"
    wanted = csi.TopologyRequirement(requisite=[csi.Topology(segments={key: "z1"}), csi.Topology(segments={key: "z2"})])
    free = (await world.controller.CreateVolume(creation("a", accessibility_requirements=wanted))).volume
    assert not free.accessible_topology
    bound = (
        await world.controller.CreateVolume(
            creation("b", accessibility_requirements=wanted, parameters={"accessibility": "zone"})
        )
    ).volume
    assert [topology.segments[key] for topology in bound.accessible_topology] == ["z1", "z2"]


async def test_identity_service_reports_name_and_readiness(world: ControllerHarness) -> None:
    assert (await world.identity.GetPluginInfo(csi.GetPluginInfoRequest())).name == DRIVER
    assert (await world.identity.Probe(csi.ProbeRequest())).ready.value


async def test_secrets_are_never_logged(world: ControllerHarness, capsys: pytest.CaptureFixture[str]) -> None:
    request = creation("s", secrets={"key": "hunter2"})
    await world.controller.CreateVolume(request)
    assert "hunter2" not in json.dumps(redact(request))
    captured = capsys.readouterr()
    assert "hunter2" not in captured.out + captured.err
    assert "1 hidden" in captured.out + captured.err


async def test_attributes_class_overrides_and_changes_only_the_limits_that_it_names(world: ControllerHarness) -> None:
    request = creation(parameters={"iops": "100", "bandwidth": "10Mi"}, mutable_parameters={"iops": "500"})
    volume = (await world.controller.CreateVolume(request)).volume.volume_id
    (stored,) = world.mds.volumes.values()
    assert (stored.throttle.iops, stored.throttle.bytes_per_second) == (500, 10 * MiB)
    for change, expected in (({"bandwidth": "1Gi"}, (500, GiB)), ({"iops": "0"}, (0, GiB))):
        await world.controller.ControllerModifyVolume(
            csi.ControllerModifyVolumeRequest(volume_id=volume, mutable_parameters=change)
        )
        assert (stored.throttle.iops, stored.throttle.bytes_per_second) == expected


@pytest.mark.parametrize(
    "raw",
    [
        *({"iops": text} for text in ("", "-1", "1.5", "3k", "9" * 20)),
        *({"bandwidth": text} for text in ("", "125", "0.1", "-1Mi", "fast", "9" * 400)),
        {"throughput": "100Mi"},
    ],
)
async def test_invalid_limit_is_refused_and_changes_nothing(world: ControllerHarness, raw: dict[str, str]) -> None:
    volume = (await world.controller.CreateVolume(creation(parameters={"iops": "100"}))).volume.volume_id
    modification = csi.ControllerModifyVolumeRequest(volume_id=volume, mutable_parameters={"iops": "7", **raw})
    for method, request in (
        ("CreateVolume", creation("pvc-2", parameters=raw)),
        ("CreateVolume", creation("pvc-2", mutable_parameters=raw)),
        ("ControllerModifyVolume", modification),
    ):
        with pytest.raises(aio.AioRpcError, match=next(iter(raw))) as caught:
            await getattr(world.controller, method)(request)
        assert caught.value.code() == grpc.StatusCode.INVALID_ARGUMENT
    assert [each.throttle.iops for each in world.mds.volumes.values()] == [100]
