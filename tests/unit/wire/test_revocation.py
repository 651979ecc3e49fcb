"""Tests that removing a CA or a token key ends the access that depends on it, also on open connections."""

import asyncio
import os
import socket
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from pathlib import Path

import grpc
import msgspec
import pytest
from pydantic import ValidationError

from curve_storage.clock import ManualClock
from curve_storage.errors import Unauthenticated, Unavailable
from curve_storage.mds.config import MdsConfig
from curve_storage.replica_server.cluster_token import ClusterToken
from curve_storage.rpc import server_tls
from curve_storage.rpc.channel import read_credentials, tcp_channel
from curve_storage.rpc.server import create_server, listen
from curve_storage.startup.config import TlsFiles
from curve_storage.startup.tls_mode import TlsMode, write_mode
from curve_storage.telemetry.credentials import SETTLE_SECONDS, CredentialFiles, digest
from curve_storage.wire import server as server_module
from curve_storage.wire import tls
from curve_storage.wire.channel import Channel, ChannelPool
from curve_storage.wire.messages import MessageType
from curve_storage.wire.server import Server
from curve_storage.wire.token import CLUSTER_SCOPE, MAX_LIFETIME_SECONDS, Keyring, TokenVerifier, volume_scope
from testkit.certificates import Authority
from tests.support.frames import encode

CHECK_SECONDS = 0.02
WRITE = MessageType.CHUNK_WRITE
Connect = Callable[[Server, bytes, TlsFiles | None], Awaitable[Channel]]


@pytest.fixture(autouse=True)
def frequent_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tls, "TRUST_CHECK_SECONDS", CHECK_SECONDS)
    monkeypatch.setattr(server_tls, "TRUST_CHECK_SECONDS", CHECK_SECONDS)
    monkeypatch.setattr(server_module, "_SWEEP_INTERVAL", CHECK_SECONDS)


class Rotation:
    """A server and a client with certificates of an old CA. Both also trust a new one, which has the same name."""

    def __init__(self, directory: Path) -> None:
        self.old = Authority()
        self.new = Authority()
        self._directory = directory
        self._old_pem = self.old.issue(directory / "old", "any").ca.read_bytes()
        self._new_pem = self.new.issue(directory / "new", "any").ca.read_bytes()
        self.server = self.issue(self.old, "server")
        self.client = self.issue(self.old, "client")

    def issue(self, signer: Authority, name: str) -> TlsFiles:
        files = signer.issue(self._directory / name, name)
        self.trust(files, old=True)
        return files

    def trust(self, files: TlsFiles, *, old: bool) -> None:
        temporary = files.ca.with_suffix(".next")
        temporary.write_bytes(self._new_pem + (self._old_pem if old else b""))
        temporary.replace(files.ca)


@pytest.fixture(params=TlsMode)
def rotation(tmp_path: Path, request: pytest.FixtureRequest) -> Rotation:
    made = Rotation(tmp_path)
    write_mode(made.server, request.param)
    write_mode(made.client, request.param)
    return made


@pytest.fixture
async def connect() -> AsyncIterator[Connect]:
    """Provide a function that starts a data-plane server, and returns a channel that has made a call to it."""
    opened: list[tuple[Server, ChannelPool]] = []

    async def start(server: Server, token: bytes, files: TlsFiles | None) -> Channel:
        server.handle(WRITE, lambda request: request.reply(), scope="any")
        pool = ChannelPool(token=lambda: token, client="test", tls=files)
        opened.append((server, pool))
        channel = pool.channel(f"127.0.0.1:{await server.start('127.0.0.1', 0)}")
        await channel.call(WRITE, b"", timeout=30)
        return channel

    yield start
    for server, pool in opened:
        await pool.close()
        await server.stop()


@pytest.fixture
async def grpc_port(rotation: Rotation) -> AsyncIterator[int]:
    """Provide a gRPC server whose method /test/Stream sends messages without end."""

    async def stream(_request: bytes, _context: object) -> AsyncIterator[bytes]:
        while True:
            yield b"secret"
            await asyncio.sleep(CHECK_SECONDS)

    server = create_server()
    handlers = {"Stream": grpc.unary_stream_rpc_method_handler(stream)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("test", handlers)])
    port = listen(server, "127.0.0.1:0", rotation.server)
    await server.start()
    yield port
    await server.stop(0)


async def await_disconnect(channel: Channel) -> None:
    async with asyncio.timeout(10):
        while channel.connected:
            await asyncio.sleep(CHECK_SECONDS)


async def assert_stays_connected(channel: Channel) -> None:
    await asyncio.sleep(10 * CHECK_SECONDS)
    assert channel.connected


def cluster_token(keyring: Keyring, expires: float) -> bytes:
    return keyring.sign(CLUSTER_SCOPE, epoch=0, rights="rw", expires=expires)


@pytest.mark.parametrize("side", ["server", "client"])
async def test_data_connection_ends_when_either_side_removes_the_ca(
    rotation: Rotation, connect: Connect, side: str
) -> None:
    channel = await connect(Server(verifier=None, tls=rotation.server), b"", rotation.client)
    rotation.trust(getattr(rotation, side), old=False)
    await await_disconnect(channel)
    with pytest.raises(Unavailable):
        await channel.call(WRITE, b"", timeout=30)


async def test_renewed_client_reconnects_after_the_ca_is_removed(rotation: Rotation, connect: Connect) -> None:
    channel = await connect(Server(verifier=None, tls=rotation.server), b"", rotation.client)
    rotation.issue(rotation.new, "server")
    rotation.issue(rotation.new, "client")
    await assert_stays_connected(channel)
    rotation.trust(rotation.server, old=False)
    await await_disconnect(channel)
    await channel.call(WRITE, b"", timeout=30)
    await assert_stays_connected(channel)


async def test_unreadable_trust_bundle_closes_nothing(rotation: Rotation, connect: Connect) -> None:
    channel = await connect(Server(verifier=None, tls=rotation.server), b"", rotation.client)
    rotation.server.ca.write_bytes(b"")
    rotation.client.ca.unlink()
    await assert_stays_connected(channel)


async def test_grpc_stream_survives_a_renewal_and_ends_when_the_ca_is_removed(
    rotation: Rotation, grpc_port: int
) -> None:
    async with tcp_channel(f"127.0.0.1:{grpc_port}", read_credentials(rotation.client)) as channel:
        stream = channel.unary_stream("/test/Stream")(b"", timeout=20)
        await stream.read()
        rotation.issue(rotation.new, "server")
        for _ in range(10):
            assert await stream.read() == b"secret"
        rotation.trust(rotation.server, old=False)
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            while True:
                await stream.read()
        assert caught.value.code() == grpc.StatusCode.UNAVAILABLE
        with pytest.raises(grpc.aio.AioRpcError):
            await channel.unary_stream("/test/Stream")(b"", timeout=20).read()
    async with tcp_channel(
        f"127.0.0.1:{grpc_port}", read_credentials(rotation.issue(rotation.new, "client"))
    ) as channel:
        assert await channel.unary_stream("/test/Stream")(b"", timeout=20).read() == b"secret"


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
@pytest.mark.parametrize("protocol", ["data", "grpc"])
async def test_tls_session_cannot_be_resumed_after_its_ca_is_removed(
    rotation: Rotation, connect: Connect, grpc_port: int, protocol: str, version: ssl.TLSVersion
) -> None:
    channel = await connect(Server(verifier=None, tls=rotation.server), b"", rotation.client)
    port = grpc_port if protocol == "grpc" else int(channel.address.rpartition(":")[2])
    request = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" if protocol == "grpc" else encode(MessageType.PING, b"", request_id=1)
    context = tls.build_context(rotation.client, "client")
    context.maximum_version = version
    context.set_alpn_protocols(["h2"])

    def get_session(resumed: ssl.SSLSession | None) -> ssl.SSLSession | None:
        """Return the session of a connection on which the server has replied, or None if it has refused."""
        with (
            suppress(OSError),
            socket.create_connection(("127.0.0.1", port), timeout=20) as plain,
            context.wrap_socket(plain, server_hostname=tls.SERVER_NAME, session=resumed) as secure,
        ):
            secure.sendall(request)
            return secure.session if secure.recv(1) else None
        return None

    session = await asyncio.to_thread(get_session, None)
    assert session is not None
    rotation.trust(rotation.server, old=False)
    assert await asyncio.to_thread(get_session, session) is None


@pytest.mark.parametrize("new_id", ["k1", "k2"])
async def test_connection_ends_when_its_token_key_is_removed(
    tmp_path: Path, rotation: Rotation, connect: Connect, new_id: str
) -> None:
    path = tmp_path / "keyring.json"
    leaked = Keyring.generate()
    leaked.save(path)
    server = Server(verifier=TokenVerifier(Keyring.load(path)), tls=rotation.server)
    channel = await connect(server, cluster_token(leaked, time.time() + 3600), rotation.client)
    Keyring("k7", {**leaked.keys, "k7": os.urandom(32)}).save(path)
    await assert_stays_connected(channel)
    Keyring(new_id, {new_id: os.urandom(32)}).save(path)
    await await_disconnect(channel)
    with pytest.raises(Unauthenticated):
        await channel.call(WRITE, b"", timeout=30)


def test_server_signs_a_new_token_when_its_key_is_replaced_under_the_same_id(tmp_path: Path) -> None:
    path = tmp_path / "keyring.json"
    clock = ManualClock()
    Keyring.generate().save(path)
    token = ClusterToken(Keyring.load(path, clock), clock)
    token()
    (replaced := Keyring.generate()).save(path)
    clock.advance(2)
    assert TokenVerifier(replaced, clock).verify(token()).cluster


async def test_request_keeps_its_identity_if_the_token_expires_while_it_arrives() -> None:
    """A handler takes a request without an identity for one to a server that requires no tokens."""
    clock = ManualClock()
    keyring = Keyring.generate()
    token = keyring.sign(volume_scope(7), epoch=1, rights="rw", expires=clock.wall() + 10)
    server = Server(verifier=TokenVerifier(keyring, clock))
    identity = asyncio.get_running_loop().create_future()
    server.handle(WRITE, lambda request: identity.set_result(request.identity), scope="volume")
    _, writer = await asyncio.open_connection("127.0.0.1", await server.start("127.0.0.1", 0))
    request = encode(WRITE, b"", bytes(512 * 1024), request_id=2)
    writer.write(encode(MessageType.HELLO, msgspec.msgpack.encode({"token": token, "client": "x"}), request_id=1))
    writer.write(request[:-1])
    async with asyncio.timeout(10):
        while not server.inflight:
            await asyncio.sleep(CHECK_SECONDS)
        clock.advance(11)
        writer.write(request[-1:])
        claims = await identity
    writer.close()
    await server.stop()
    assert claims is not None
    assert claims.number == 7


@pytest.mark.parametrize("seconds", [2 * MAX_LIFETIME_SECONDS + 1, 100 * 365 * 86400, float("inf"), float("nan")])
def test_token_that_lasts_too_long_is_refused(seconds: float) -> None:
    clock = ManualClock()
    keyring = Keyring.generate()
    with pytest.raises(Unauthenticated):
        TokenVerifier(keyring, clock).verify(cluster_token(keyring, clock.wall() + seconds))


def test_longest_token_is_accepted_by_a_server_whose_clock_is_a_day_behind() -> None:
    clock = ManualClock()
    keyring = Keyring.generate()
    assert TokenVerifier(keyring, clock).verify(cluster_token(keyring, clock.wall() + 86400 + MAX_LIFETIME_SECONDS))


async def test_connection_ends_when_a_corrected_clock_makes_its_token_last_too_long(connect: Connect) -> None:
    clock = ManualClock()
    keyring = Keyring.generate()
    server = Server(verifier=TokenVerifier(keyring, clock))
    channel = await connect(server, cluster_token(keyring, clock.wall() + 3600), None)
    clock.advance(-365 * 86400)
    await await_disconnect(channel)


def test_configuration_cannot_exceed_the_maximum_lifetime() -> None:
    with pytest.raises(ValidationError, match="token_ttl"):
        MdsConfig.model_validate({"token_ttl": MAX_LIFETIME_SECONDS + 1})


def test_report_names_a_file_only_once_it_has_taken_effect_and_reveals_no_key(rotation: Rotation) -> None:
    clock = ManualClock()
    files = rotation.server
    files.cert.write_bytes(files.key.read_bytes() + files.cert.read_bytes() + files.key.read_bytes())
    reporter = CredentialFiles(lambda: [files, None], monotonic=clock.monotonic)
    assert not reporter.report().digests
    clock.advance(SETTLE_SECONDS)
    rotation.trust(files, old=False)
    assert reporter.report().digests == [digest(files.cert.read_bytes())]
    clock.advance(SETTLE_SECONDS)
    report = reporter.report()
    assert digest(files.ca.read_bytes()) in report.digests
    assert "PRIVATE" not in "".join(report.certificates)


def test_report_names_a_tls_mode_only_once_it_has_taken_effect(tmp_path: Path) -> None:
    clock = ManualClock()
    files = Authority().issue(tmp_path, "server")
    reporter = CredentialFiles(lambda: [files], count_cleartext=lambda: 3, monotonic=clock.monotonic)
    for mode in (TlsMode.ENCRYPT, TlsMode.AUTHENTICATE_ONLY, TlsMode.ENCRYPT):
        write_mode(files, mode)
        assert reporter.report().tls_mode == ""
        clock.advance(SETTLE_SECONDS)
        assert reporter.report().tls_mode == mode
    assert reporter.report().cleartext_connections == 3
