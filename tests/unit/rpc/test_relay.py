"""Test that a client that cannot reach the MDS leader is served through another MDS."""

import asyncio
from typing import Any

import pytest

from curve_storage.errors import InUse, InvalidArgument, NotLeader
from curve_storage.proto import mds_pb2, mds_pb2_grpc
from curve_storage.rpc import mds_client as leader_module
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.rpc.relay import RelayService
from curve_storage.rpc.server import create_server, listen
from tests.support.ports import free_ports


class Mds(mds_pb2_grpc.NamespaceServicer):
    """A test MDS. `known_as` is the address that it advertises, which may be unreachable for clients."""

    def __init__(self, leader: Mds | None = None, known_as: str = "") -> None:
        self.leader = leader
        self.known_as = known_as
        self.calls = 0

    async def start(self, port: int = 0) -> Mds:
        self.server = create_server()
        mds_pb2_grpc.add_NamespaceServicer_to_server(self, self.server)
        self.address = f"127.0.0.1:{listen(self.server, f'127.0.0.1:{port}')}"
        self.relay = RelayService(lambda: (self.leader or self).address, self.address, None)
        mds_pb2_grpc.add_RelayServicer_to_server(self.relay, self.server)
        await self.server.start()
        return self

    async def stop(self) -> None:
        await self.relay.close()
        await self.server.stop(None)

    async def GetVolume(self, request: Any, context: Any) -> Any:
        self.calls += 1
        if self.leader is not None:
            raise NotLeader("a standby", leader=self.known_as)
        return mds_pb2.VolumeReply(volume=mds_pb2.Volume(id=7))

    async def DeleteVolume(self, request: Any, context: Any) -> Any:
        if self.leader is not None:
            raise NotLeader("a standby", leader=self.known_as)
        raise InUse("attached", where="node-1")


async def test_calls_are_relayed_through_another_mds_until_the_leader_is_reachable(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(leader_module, "_PROBE_INTERVAL_SECONDS", 0.1)
    (port,) = free_ports(1)
    leading = await Mds().start()
    standby = await Mds(leading, known_as=f"127.0.0.1:{port}").start()
    client = MdsClient([standby.address])
    get = mds_pb2.GetVolumeRequest()
    assert (await client.namespace.GetVolume(get, timeout=30)).volume.id == 7
    # The leader's error is relayed unchanged.
    with pytest.raises(InUse) as caught:
        await client.namespace.DeleteVolume(mds_pb2.DeleteVolumeRequest(), timeout=30)
    assert caught.value.where == "node-1"
    assert client.address == standby.address

    # The leader's advertised address becomes reachable.
    near = await Mds().start(port)
    async with asyncio.timeout(30):
        while client.address != near.address:
            await client.namespace.GetVolume(get, timeout=30)
            await asyncio.sleep(0.05)
    assert near.calls
    await client.close()
    for server in (leading, standby, near):
        await server.stop()


async def test_relay_rejects_calls_on_the_leader_and_nested_or_invalid_methods() -> None:
    leading = await Mds().start()
    standby = await Mds(leading).start()
    client = MdsClient([standby.address])
    for server, method, error in (
        (leading, "/curve.mds.v1.Namespace/GetVolume", NotLeader),
        (standby, "/curve.mds.v1.Relay/Call", InvalidArgument),
        (standby, "", InvalidArgument),
    ):
        request = mds_pb2.RelayRequest(method=method).SerializeToString()
        with pytest.raises(error):
            await client.call_instance(server.address, "/curve.mds.v1.Relay/Call", request, 30)
    await client.close()
    for server in (leading, standby):
        await server.stop()
