"""Test that clients use a server's Unix socket only if that is safe, and TLS over TCP in every other case."""

import asyncio
import os
import socket
import ssl
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from curve_storage.errors import Unauthenticated, Unavailable
from curve_storage.startup.config import TlsFiles
from curve_storage.startup.tls_mode import TlsMode, write_mode
from curve_storage.units import MiB
from curve_storage.wire import tls
from curve_storage.wire.channel import ChannelPool
from curve_storage.wire.cleartext import KEY_SIZE, NODE_PROTOCOL, PROTOCOL, count_accepted
from curve_storage.wire.messages import MessageType
from curve_storage.wire.node_sockets import socket_path
from curve_storage.wire.server import Request, Server
from curve_storage.wire.token import Keyring, TokenVerifier, volume_scope
from testkit.certificates import Authority
from tests.unit.wire.test_cleartext import Eavesdropper, read_to_end
from tests.unit.wire.test_load import until

pytestmark = pytest.mark.virtual_time

WRITE = MessageType.CHUNK_WRITE
CLEAR_SOCKET = "Unix socket, not encrypted"
ENCRYPTED_TCP = "TCP, encrypted"


class Node:
    """A server that echoes each WRITE and reports how it arrived, and a client. Both have the TLS mode Encrypt."""

    def __init__(self, certificates: Path, sockets: Path) -> None:
        self.certificates = certificates
        self.sockets = sockets
        self.authority = Authority()
        self.server_files = self.authority.issue(certificates / "server", "server")
        self.client_files = self.authority.issue(certificates / "client", "client")
        keyring = Keyring.generate()
        self.token = keyring.sign(volume_scope(1), epoch=1, rights="rw", expires=time.time() + 3600)
        self.server = Server(verifier=TokenVerifier(keyring), tls=self.server_files)
        self.server.handle(WRITE, echo, scope="volume")
        self.pool = ChannelPool(
            token=lambda: self.token, client="test", tls=self.client_files, socket_directory=sockets
        )

    async def start(self) -> None:
        self.port = await self.server.start("127.0.0.1", 0)
        self.address = f"127.0.0.1:{self.port}"
        self.path = socket_path(self.sockets, self.address)

    def listen(self) -> None:
        self.server.listen_within_node(self.sockets, self.address)

    async def call(self, size: int = 64) -> str:
        """Make a call, and return which kind of connection has carried it."""
        payload = os.urandom(size)
        reply = await self.pool.channel(self.address).call(WRITE, b"", payload, timeout=30)
        assert reply.payload == payload
        return bytes(reply.meta).decode()


def echo(request: Request) -> None:
    transport = request.connection.transport
    assert transport is not None
    kind = "Unix socket" if transport.get_extra_info("socket").family == socket.AF_UNIX else "TCP"
    encryption = "encrypted" if transport.get_extra_info("ssl_object") else "not encrypted"
    request.reply(f"{kind}, {encryption}".encode(), request.payload)


@pytest.fixture
def sockets() -> Iterator[Path]:
    # The paths of `tmp_path` are too long for a socket.
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        yield Path(name)


@pytest.fixture
async def node(tmp_path: Path, sockets: Path) -> AsyncIterator[Node]:
    made = Node(tmp_path, sockets)
    await made.start()
    yield made
    await made.pool.close()
    await made.server.stop()


def bound_socket(path: Path) -> socket.socket:
    made = socket.socket(socket.AF_UNIX)
    made.bind(str(path))
    return made


async def test_data_passes_unencrypted_through_the_socket_and_the_connection_lasts(node: Node) -> None:
    node.listen()
    assert await asyncio.gather(*[node.call(MiB) for _ in range(12)]) == [CLEAR_SOCKET] * 12
    await asyncio.sleep(3 * tls.TRUST_CHECK_SECONDS)
    assert node.pool.channel(node.address).connected, "the TLS mode Encrypt must not close it"
    assert count_accepted() == 0, "the operator waits for this number to reach 0 in the mode Encrypt"
    assert node.path.stat().st_mode & 0o077 == 0


async def test_server_drops_a_client_that_stops_reading_but_not_an_idle_one(node: Node) -> None:
    node.listen()
    assert await node.call(MiB) == CLEAR_SOCKET
    node.server.stall_timeout = 1.0
    channel = node.pool.channel(node.address)
    await asyncio.sleep(10)
    assert channel.connected

    node.server.handle(MessageType.CHUNK_READ, lambda request: request.reply(b"", bytes(MiB)), scope="volume")
    assert channel._link is not None and channel._link.transport is not None
    channel._link.transport.pause_reading()
    calls = [channel.call(MessageType.CHUNK_READ, b"", b"", timeout=60) for _ in range(16)]
    await asyncio.sleep(30)
    assert node.server.connections == 0
    await channel.close()
    await asyncio.gather(*calls, return_exceptions=True)


async def test_tcp_stays_encrypted_beside_a_socket(node: Node) -> None:
    node.listen()
    assert await node.call() == CLEAR_SOCKET

    def offer_cleartext() -> str | None:
        context = tls.build_context(node.client_files, "client")
        context.set_alpn_protocols([PROTOCOL, NODE_PROTOCOL])
        plain = socket.create_connection(("127.0.0.1", node.port), timeout=20)
        with context.wrap_socket(plain, server_hostname=tls.SERVER_NAME) as secure:
            return secure.selected_alpn_protocol()

    assert await asyncio.to_thread(offer_cleartext) is None


async def test_client_uses_tcp_without_a_socket(node: Node) -> None:
    assert await node.call() == ENCRYPTED_TCP


async def test_client_uses_tcp_if_the_socket_is_abandoned(node: Node) -> None:
    bound_socket(node.path).close()
    assert await node.call() == ENCRYPTED_TCP


async def test_client_uses_tcp_if_the_socket_hangs(node: Node) -> None:
    with closing(bound_socket(node.path)) as hung:
        hung.listen()
        assert await node.call() == ENCRYPTED_TCP


async def test_client_refuses_a_socket_of_a_server_from_another_cluster(node: Node) -> None:
    impostor = Server(verifier=None, tls=Authority().issue(node.certificates / "impostor", "server", node.authority))
    impostor.handle(WRITE, echo, scope="any")
    impostor.listen_within_node(node.sockets, node.address)
    try:
        assert node.path.exists()
        assert await node.call() == ENCRYPTED_TCP
        assert not any(impostor.requests().values())
    finally:
        await impostor.stop()


@pytest.mark.parametrize("mode", TlsMode)
async def test_socket_that_relays_to_the_tcp_port_sees_no_token(node: Node, mode: TlsMode) -> None:
    write_mode(node.server_files, mode)
    write_mode(node.client_files, mode)
    relay = Eavesdropper(node.port)
    async with await asyncio.start_unix_server(relay.serve, node.path):
        with suppress(Unavailable):
            assert await node.call() == ENCRYPTED_TCP
        await node.pool.close()
        await until(lambda: node.server.connections == 0)
    assert relay.connections == 1
    assert not relay.has_seen(node.token)


async def test_server_creates_no_socket_in_the_directory_of_another_user(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    other_user = os.geteuid() + 1
    if os.geteuid() == 0:
        os.chown(node.sockets, other_user, -1)
    else:
        monkeypatch.setattr(os, "geteuid", lambda: other_user)
    node.listen()
    assert not list(node.sockets.iterdir())
    assert await node.call() == ENCRYPTED_TCP


@pytest.mark.parametrize("mode", [0o770, 0o1707])
async def test_client_ignores_a_directory_that_others_may_write_to(node: Node, mode: int) -> None:
    node.listen()
    node.sockets.chmod(mode)
    assert await node.call() == ENCRYPTED_TCP


@pytest.mark.parametrize("name", ["missing", "public", "x" * 120])
async def test_server_runs_without_a_socket_if_the_directory_is_unusable(node: Node, name: str) -> None:
    directory = node.sockets / name
    if name != "missing":
        directory.mkdir()
        directory.chmod(0o777 if name == "public" else 0o700)
    node.server.listen_within_node(directory, node.address)
    assert not list(node.sockets.glob("*/*"))
    assert await node.call() == ENCRYPTED_TCP


async def test_socket_requires_a_token(node: Node) -> None:
    node.listen()
    assert await node.call() == CLEAR_SOCKET
    node.token = Keyring.generate().sign(volume_scope(1), epoch=1, rights="rw", expires=time.time() + 3600)
    with pytest.raises(Unauthenticated):
        await node.call()


def request_key(path: Path, files: TlsFiles) -> bytes:
    """Shake hands on a socket, and return the key that the server sends to an accepted client."""
    context = tls.build_context(files, "client")
    context.set_alpn_protocols([NODE_PROTOCOL])
    with socket.socket(socket.AF_UNIX) as plain:
        plain.settimeout(20)
        plain.connect(str(path))
        with context.wrap_socket(plain.dup(), server_hostname=tls.SERVER_NAME) as secure:
            try:
                key = secure.recv(KEY_SIZE)
            except ssl.SSLError, ConnectionError:
                return b""
            if key:
                plain.sendall(bytes(64))
                assert read_to_end(plain) == b"", "a wrong confirmation must end the connection"
            return key


async def test_socket_requires_a_certificate_of_the_cluster(node: Node) -> None:
    node.listen()
    stranger = Authority().issue(node.certificates / "stranger", "client", node.authority)
    assert await asyncio.to_thread(request_key, node.path, stranger) == b""
    assert len(await asyncio.to_thread(request_key, node.path, node.client_files)) == KEY_SIZE


async def test_removing_the_authority_closes_connections_on_the_socket(node: Node) -> None:
    node.listen()
    assert await node.call() == CLEAR_SOCKET
    Authority().issue(node.certificates / "server", "server")
    await until(lambda: node.server.connections == 0 and not node.pool.channel(node.address).connected)
    with pytest.raises(Unavailable):
        await node.call()


async def test_server_removes_its_own_and_abandoned_sockets_but_no_others(node: Node) -> None:
    bound_socket(node.path).close()
    bound_socket(socket_path(node.sockets, "10.0.0.1:8200")).close()
    other = socket_path(node.sockets, "[fd00::1]:8200")
    with closing(bound_socket(other)) as running:
        running.listen()
        node.listen()
        assert set(node.sockets.iterdir()) == {node.path, other}
        assert await node.call() == CLEAR_SOCKET
        await node.server.stop()
        assert set(node.sockets.iterdir()) == {other}
