"""Test MdsClient against real grpc.aio servers with fake MDS services."""

import asyncio
import socket
import time
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc import aio
from prometheus_client import generate_latest

from curve_storage.coordination.etcd import EtcdClient
from curve_storage.errors import (
    AlreadyExists,
    ConfigError,
    DeadlineExceeded,
    Internal,
    InUse,
    NotLeader,
    Unavailable,
    Unimplemented,
)
from curve_storage.proto import mds_pb2, mds_pb2_grpc
from curve_storage.rpc.channel import tcp_channel, unix_channel
from curve_storage.rpc.errors import from_rpc_error
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.rpc.server import REQUEST_ID_KEY, create_server, listen
from curve_storage.startup.config import EtcdConfig, TlsFiles
from curve_storage.telemetry import logs, metrics
from testkit.certificates import Authority


class FakeMds(mds_pb2_grpc.NamespaceServicer, mds_pb2_grpc.RelayServicer):
    """A fake namespace service with one volume. The test decides whether its server is the leader."""

    def __init__(self) -> None:
        self.leader = ""
        self.is_leader = True
        self.calls = 0
        self.request_ids: list[str] = []
        self.hang = asyncio.Event()
        self.cancelled: list[str] = []
        self.server = create_server()
        mds_pb2_grpc.add_NamespaceServicer_to_server(self, self.server)
        mds_pb2_grpc.add_RelayServicer_to_server(self, self.server)
        self.address = ""

    async def start(self, tls: TlsFiles | None = None, port: int = 0) -> str:
        self.address = f"127.0.0.1:{listen(self.server, f'127.0.0.1:{port}', tls)}"
        await self.server.start()
        return self.address

    async def GetVolume(self, request: mds_pb2.GetVolumeRequest, context: Any) -> mds_pb2.VolumeReply:
        self.calls += 1
        self.request_ids += [value for key, value in context.invocation_metadata() if key == REQUEST_ID_KEY]
        if not self.is_leader:
            raise NotLeader("this MDS is a standby", leader=self.leader)
        if request.volume.path == "/hang":
            await self.hang.wait()
        if request.volume.path == "/cancelled-once" and not self.cancelled:
            self.cancelled.append(request.volume.path)
            await context.abort(grpc.StatusCode.CANCELLED, "CANCELLED")
        if request.volume.path == "/bug":
            raise KeyError("surprise")
        return mds_pb2.VolumeReply(volume=mds_pb2.Volume(path=request.volume.path, id=7))

    async def Call(self, request: mds_pb2.RelayRequest, context: Any) -> mds_pb2.RelayReply:
        raise Unavailable("this standby cannot reach the leader either", where=f"MDS {self.leader}")

    async def CreateVolume(self, request: mds_pb2.CreateVolumeRequest, context: Any) -> mds_pb2.VolumeReply:
        raise AlreadyExists("a volume with this name exists", where=request.path, todo="Choose another name")

    async def DeleteVolume(self, request: mds_pb2.DeleteVolumeRequest, context: Any) -> mds_pb2.Empty:
        raise InUse("attached", where="node-1")


@pytest.fixture
async def two() -> AsyncIterator[tuple[FakeMds, FakeMds]]:
    servers = FakeMds(), FakeMds()
    servers[1].cancelled = servers[0].cancelled
    for server in servers:
        await server.start()
    yield servers
    for server in servers:
        await server.server.stop(None)


def get(path: str) -> mds_pb2.GetVolumeRequest:
    return mds_pb2.GetVolumeRequest(volume=mds_pb2.VolumeRef(path=path))


async def test_errors_reach_the_client_with_all_fields(two: tuple[FakeMds, FakeMds]) -> None:
    client = MdsClient([two[0].address])
    with pytest.raises(AlreadyExists) as caught:
        await client.namespace.CreateVolume(mds_pb2.CreateVolumeRequest(path="/a"), timeout=10)
    assert (caught.value.what, caught.value.where, caught.value.todo) == (
        "a volume with this name exists",
        "/a",
        "Choose another name",
    )
    with pytest.raises(InUse):
        await client.namespace.DeleteVolume(mds_pb2.DeleteVolumeRequest(), timeout=10)
    with pytest.raises(Internal, match="KeyError"):
        await client.namespace.GetVolume(get("/bug"), timeout=10)
    with pytest.raises(Unimplemented):
        await client.admin.GetStatus(mds_pb2.Empty(), timeout=10)
    await client.close()


async def test_plain_grpc_clients_receive_a_status_code(two: tuple[FakeMds, FakeMds]) -> None:
    channel = tcp_channel(two[0].address)
    stub = mds_pb2_grpc.NamespaceStub(channel)
    with pytest.raises(aio.AioRpcError) as caught:
        await stub.CreateVolume(mds_pb2.CreateVolumeRequest(path="/a"), timeout=10)
    assert caught.value.code() is grpc.StatusCode.ALREADY_EXISTS
    assert "Choose another name" in caught.value.details()
    assert isinstance(from_rpc_error(caught.value), AlreadyExists)
    await channel.close()


async def test_client_follows_redirects_to_the_mds_leader(two: tuple[FakeMds, FakeMds]) -> None:
    first, second = two
    second.is_leader = False
    second.leader = first.address
    # The client can learn the leader's address only from the redirect.
    client = MdsClient([second.address])
    assert (await client.namespace.GetVolume(get("/x"), timeout=10)).volume.id == 7
    assert client.address == first.address
    before = second.calls
    await client.namespace.GetVolume(get("/x"), timeout=10)
    assert second.calls == before
    assert first.request_ids[0] == second.request_ids[0], "a redirected call must keep its request ID"
    await client.close()


async def test_client_fails_over_when_the_mds_leader_dies(two: tuple[FakeMds, FakeMds]) -> None:
    first, second = two
    second.is_leader = False
    second.leader = first.address
    client = MdsClient([first.address, second.address])
    await client.namespace.GetVolume(get("/x"), timeout=10)
    await first.server.stop(None)
    call = asyncio.create_task(client.namespace.GetVolume(get("/x"), timeout=30))
    # The standby still redirects to the dead leader.
    while second.calls < 2:
        await asyncio.sleep(0.01)
    second.is_leader = True
    assert (await call).volume.id == 7
    assert client.address == second.address
    await client.close()


@pytest.mark.virtual_time
async def test_call_fails_without_a_leader_or_a_reachable_mds(two: tuple[FakeMds, FakeMds]) -> None:
    for server in two:
        server.is_leader = False
    client = MdsClient([server.address for server in two])
    with pytest.raises(NotLeader, match="no MDS is the leader"):
        await client.namespace.GetVolume(get("/x"), timeout=0.5)
    await client.close()
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        client = MdsClient([f"127.0.0.1:{unused.getsockname()[1]}"])
        with pytest.raises(Unavailable, match="no MDS answered") as caught:
            await client.namespace.GetVolume(get("/x"), timeout=0.5)
        assert "Check that the MDS" in caught.value.todo
        await client.close()


async def test_call_fails_at_its_deadline(two: tuple[FakeMds, FakeMds]) -> None:
    client = MdsClient([two[0].address], deadline=0.3)
    with pytest.raises(DeadlineExceeded):
        await client.namespace.GetVolume(get("/hang"))
    await client.close()


async def test_client_connects_over_a_unix_socket(tmp_path: Path) -> None:
    path = tmp_path / "s" / "host.sock"
    # The second iteration listens on a path at which a stale socket file may exist.
    for _ in range(2):
        mds = FakeMds()
        listen(mds.server, f"unix:{path}")
        await mds.server.start()
        channel = unix_channel(path)
        reply = await mds_pb2_grpc.NamespaceStub(channel).GetVolume(get("/u"), timeout=10)
        assert reply.volume.path == "/u"
        assert path.stat().st_mode & 0o777 == 0o600
        await channel.close()
        await mds.server.stop(None)


@pytest.mark.virtual_time
async def test_mutual_tls_works_across_certificate_rotation(tmp_path: Path) -> None:
    old, new = Authority("old"), Authority("new")
    server_files = old.issue(tmp_path / "server", "mds")
    client_files = old.issue(tmp_path / "client", "node")
    mds = FakeMds()
    address = await mds.start(server_files)
    client = MdsClient([address], tls=client_files)
    assert (await client.namespace.GetVolume(get("/t"), timeout=20)).volume.id == 7

    stranger = MdsClient([address], tls=new.issue(tmp_path / "stranger", "stranger", trust=old))
    with pytest.raises(Unavailable):
        await stranger.namespace.GetVolume(get("/t"), timeout=2)
    plain = MdsClient([address])
    with pytest.raises(Unavailable):
        await plain.namespace.GetVolume(get("/t"), timeout=2)

    new.issue(tmp_path / "server", "mds")
    new.issue(tmp_path / "client", "node")
    assert (await client.namespace.GetVolume(get("/t"), timeout=20)).volume.id == 7
    outdated = MdsClient([address], tls=old.issue(tmp_path / "outdated", "node", trust=new))
    with pytest.raises(Unavailable):
        await outdated.namespace.GetVolume(get("/t"), timeout=2)
    for one in (client, stranger, plain, outdated):
        await one.close()
    await mds.server.stop(None)


@pytest.mark.parametrize("gone", ["ca", "cert", "key"])
async def test_loaded_certificates_stay_in_use_when_their_files_are_deleted(tmp_path: Path, gone: str) -> None:
    """This happens when a Secret is deleted and recreated. A ConfigError would end a volume's session."""
    authority = Authority()
    servers = [FakeMds(), FakeMds()]
    addresses = [await each.start(authority.issue(tmp_path / "server", "mds")) for each in servers]
    files = authority.issue(tmp_path / "client", "node")
    client = MdsClient(addresses, tls=files)
    late = MdsClient(addresses, tls=files)
    try:
        await client.namespace.GetVolume(get("/t"), timeout=20)
        getattr(files, gone).unlink()
        await client.namespace.GetVolume(get("/t"), timeout=20)
        servers[addresses.index(client.address)].is_leader = False
        await client.namespace.GetVolume(get("/t"), timeout=20)
        with pytest.raises(ConfigError, match="cannot read this TLS file"):
            await late.namespace.GetVolume(get("/t"), timeout=20)
    finally:
        await asyncio.gather(client.close(), late.close(), *(each.server.stop(None) for each in servers))


@pytest.mark.medium
@pytest.mark.parametrize("of", ["mds", "etcd"])
async def test_channels_stop_using_replaced_certificates(tmp_path: Path, of: str) -> None:
    """This includes idle channels, such as one to an MDS that is not the leader."""
    handshakes = [0, 0]

    async def refuse(peer: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        handshakes[peer] += 1
        writer.close()

    servers = [await asyncio.start_server(partial(refuse, peer), "127.0.0.1", 0) for peer in (0, 1)]
    addresses = [f"127.0.0.1:{server.sockets[0].getsockname()[1]}" for server in servers]
    files = Authority("old").issue(tmp_path, "node")
    mds = MdsClient(addresses, tls=files)
    etcd = EtcdClient(EtcdConfig(endpoints=addresses, tls=files))

    async def ask(peer: int) -> None:
        with pytest.raises((Unavailable, aio.AioRpcError)):
            if of == "mds":
                await mds.call_instance(addresses[peer], "/any/Call", b"", 10)
            else:
                await etcd.member(peer).channel.unary_unary("/any/Call")(b"", timeout=10)

    await ask(0)
    Authority("new").issue(tmp_path, "node")
    await ask(1)
    await asyncio.sleep(0.1)
    before = handshakes[0]
    # This exceeds the longest interval between two connection attempts.
    await asyncio.sleep(1.3)
    assert handshakes[0] == before > 0
    for one in (mds, etcd):
        await one.close()
    for server in servers:
        server.close()


async def test_request_id_of_the_context_is_passed_on(two: tuple[FakeMds, FakeMds]) -> None:
    client = MdsClient([two[0].address])
    with logs.request_context("abc123"):
        await client.namespace.GetVolume(get("/x"), timeout=10)
    assert two[0].request_ids == ["abc123"]
    assert b'method="/curve.mds.v1.Namespace/GetVolume"' in generate_latest(metrics.registry())
    await client.close()


@pytest.mark.medium
async def test_long_calls_are_not_cut_by_keepalive(two: tuple[FakeMds, FakeMds]) -> None:
    client = MdsClient([two[0].address])
    started = time.monotonic()
    call = asyncio.create_task(client.namespace.GetVolume(get("/hang"), timeout=60))
    await asyncio.sleep(5)
    assert not call.done()
    two[0].hang.set()
    assert (await call).volume.id == 7
    assert time.monotonic() - started >= 5 and two[0].calls == 1
    await client.close()


async def test_call_cancelled_by_the_server_is_retried(two: tuple[FakeMds, FakeMds]) -> None:
    """A stopping server cancels its calls in progress, which the caller must treat as an unavailable MDS."""
    client = MdsClient([each.address for each in two])
    assert (await client.namespace.GetVolume(get("/cancelled-once"), timeout=20)).volume.id == 7
    assert sum(each.calls for each in two) == 2
    await client.close()
