"""Test the service's TLS ports against hostile clients. No cluster runs, so an accepted request ends as unavailable."""

import asyncio
import base64
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NoReturn

import pytest

from curve_operator.pki import authority
from curve_storage.client.backups import BackupClient
from curve_storage.errors import CurveError, InvalidArgument, NotLeader, PermissionDenied, Unauthenticated
from curve_storage.proto import backups_pb2, backups_pb2_grpc, replications_pb2, replications_pb2_grpc
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.rpc.server import create_server, listen
from curve_storage.snapshotclone.api import rest_server
from curve_storage.snapshotclone.api.service import BackupsService, ReplicationsService, TransfersService
from curve_storage.snapshotclone.config import RestConfig
from curve_storage.snapshotclone.state.tasks import TargetVolume, Task
from curve_storage.snapshotclone.steps import transfers
from curve_storage.snapshotclone.store.format import BackupHeader
from curve_storage.snapshotclone.tasks.manager import Manager
from curve_storage.startup.config import TlsFiles
from curve_storage.wire.tls import SERVER_NAME
from tests.support.idle_connections import idle_connections, is_closed
from tests.support.ports import free_ports

CA = authority.new_authority("test", datetime.now(UTC))
PASSWORD = "p" * 16
Connect = Callable[[], Awaitable[tuple[asyncio.StreamReader, asyncio.StreamWriter]]]


def certify(directory: Path, *names: str) -> TlsFiles:
    directory.mkdir()
    pair = authority.issue(CA, "test", list(names), datetime.now(UTC))
    for name, data in (("ca", CA.bundle()), ("cert", pair.cert), ("key", pair.key)):
        (directory / name).write_bytes(data)
    return TlsFiles(ca=directory / "ca", cert=directory / "cert", key=directory / "key")


@pytest.mark.parametrize(
    ("names", "error"),
    [
        (["curve:administrator"], NotLeader),
        (["curve:node:n1"], PermissionDenied),
        (["curve:viewer"], PermissionDenied),
        ([SERVER_NAME], PermissionDenied),
        ([], Unauthenticated),
    ],
)
async def test_calls_are_authorized_by_role(tmp_path: Path, names: list[str], error: type[CurveError]) -> None:
    def stand_by() -> NoReturn:
        raise NotLeader("not active")

    server = create_server()
    backups_pb2_grpc.add_BackupsServicer_to_server(BackupsService(stand_by, tls=True), server)
    replications_pb2_grpc.add_ReplicationsServicer_to_server(ReplicationsService(stand_by, tls=True), server)
    worker: Any = SimpleNamespace(perform=lambda request: stand_by())
    backups_pb2_grpc.add_TransfersServicer_to_server(TransfersService(worker, tls=True), server)
    address = f"127.0.0.1:{listen(server, '127.0.0.1:0', certify(tmp_path / 'server', SERVER_NAME))}"
    await server.start()
    client = MdsClient([address], tls=certify(tmp_path / "client", *names))
    service = backups_pb2.DESCRIPTOR.services_by_name["Backups"]
    try:
        for method in service.methods:
            with pytest.raises(
                NotLeader if names == ["curve:viewer"] and method.name in ("List", "ListLatest", "GetStatus") else error
            ):
                await client.call_instance(address, f"/{service.full_name}/{method.name}", b"", 30)
        with pytest.raises(error):
            await client.call_instance(address, transfers.METHOD, b"", 30)
        service = replications_pb2.DESCRIPTOR.services_by_name["Replications"]
        for method in service.methods:
            with pytest.raises(NotLeader if names == ["curve:viewer"] and method.name in ("List", "Get") else error):
                await client.call_instance(address, f"/{service.full_name}/{method.name}", b"", 30)
    finally:
        await client.close()
        await server.stop(0)


@pytest.mark.parametrize("path", ["/clone/x", "//clone/x", "//clone"])
async def test_no_spelling_of_the_staging_directory_is_a_valid_target(path: str) -> None:
    task = Task(id="", kind="copy", source=BackupHeader(id=""), target=TargetVolume(path=path))
    with pytest.raises(InvalidArgument, match="cannot create a volume"):
        await Manager(SimpleNamespace(table=None))._create_volume(task)


@pytest.fixture
async def connect(tmp_path: Path) -> AsyncIterator[Connect]:
    (tmp_path / "users").mkdir()
    for name, password in (("users/alice", PASSWORD), ("users/empty", ""), ("outside", PASSWORD)):
        (tmp_path / name).write_text(password)
    mds = MdsClient(["127.0.0.1:1"])
    port = free_ports(1)[0]
    config = RestConfig(listen=f"127.0.0.1:{port}", users=tmp_path / "users")
    rest = rest_server.RestServer(
        config, certify(tmp_path / "tls", SERVER_NAME), BackupClient(mds, None, deadline=0.01)
    )
    trust = ssl.create_default_context(cadata=CA.bundle().decode())
    await rest.start()
    yield lambda: asyncio.open_connection("127.0.0.1", port, ssl=trust, server_hostname=SERVER_NAME)
    await rest.stop()
    await mds.close()


def request(credentials: str = f"alice:{PASSWORD}", line: str = f"GET {rest_server.PATH}?Action=Flatten") -> bytes:
    return f"{line} HTTP/1.1\r\nAuthorization: Basic {base64.b64encode(credentials.encode()).decode()}\r\n\r\n".encode()


async def send(connect: Connect, data: bytes) -> int:
    """Return the HTTP status, or 0 if the server closes the connection without a response."""
    with suppress(OSError):
        reader, writer = await connect()
        writer.write(data)
        try:
            return int((await reader.read())[9:12] or 0)
        finally:
            writer.close()
    return 0


async def test_only_a_well_formed_request_with_a_valid_password_is_passed_on(connect: Connect, tmp_path: Path) -> None:
    users = ("bob", "../outside", f"{tmp_path}/outside", "alice\0", "")
    for credentials in ("", "empty:", "alice:", f"alice:{PASSWORD}x", *(f"{user}:{PASSWORD}" for user in users)):
        assert await send(connect, request(credentials)) == 401, credentials
    assert await send(connect, request().replace(b"Basic ", b"Basic \xff")) == 401
    queries = ("User=alice&User=root", "File=%ff", "&".join(f"p{n}=1" for n in range(99)))
    for line in (f"POST {rest_server.PATH}", "GET /", "", *(f"GET {rest_server.PATH}?{query}" for query in queries)):
        assert await send(connect, request(line=line)) == 400, line
    assert await send(connect, bytes(range(255, 0, -1)) + b"\r\n\r\n") == 400
    assert await send(connect, b"GET / HTTP/1.1\r\n" + b"a: b\r\n" * 500 + b"\r\n") == 400
    assert await send(connect, b"GET /" + b"a" * 100_000) == 0
    assert await send(connect, request()) == 503


async def test_idle_connections_are_limited_and_time_out(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as impatient:
        impatient.setattr(rest_server, "TIMEOUT_SECONDS", 0.01)
        assert await send(connect, b"GET /") == 0
    reader, writer = await connect()
    async with idle_connections(writer.get_extra_info("peername")[1], rest_server.MAX_CONNECTIONS + 1) as held:
        assert await is_closed(held[0]) and await send(connect, request()) == 503
    writer.write(request())
    assert b" 503 " in await reader.read()
    writer.close()
