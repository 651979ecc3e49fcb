"""Test the TLS mode AuthenticateOnly over real sockets, with an eavesdropper and with hostile peers."""

import asyncio
import os
import socket
import ssl
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec
import pytest

from curve_storage.errors import Unavailable
from curve_storage.startup.tls_mode import FILE_NAME, TlsMode, write_mode
from curve_storage.units import MiB
from curve_storage.wire import cleartext, tls, tls_transport
from curve_storage.wire.channel import Channel, ChannelPool
from curve_storage.wire.cleartext import KEY_SIZE, PROTOCOL, HelloCipher, count_accepted
from curve_storage.wire.frame import HEADER, HEADER_SIZE
from curve_storage.wire.messages import MessageType
from curve_storage.wire.server import Request, Server
from curve_storage.wire.token import Keyring, TokenVerifier, volume_scope
from testkit.certificates import Authority
from tests.support.frames import encode
from tests.unit.wire.test_load import until

CHECK_SECONDS = 0.02
HELLO = MessageType.HELLO
WRITE = MessageType.CHUNK_WRITE
CLEAR = TlsMode.AUTHENTICATE_ONLY
ENCRYPT = TlsMode.ENCRYPT


class Eavesdropper:
    """A TCP proxy that records all bytes. `alter` can change those of the client."""

    def __init__(self, target: int) -> None:
        self._target = target
        self.from_client = bytearray()
        self.from_server = bytearray()
        self.connections = 0
        self.alter: Callable[[bytes], bytes] = lambda data: data

    def has_seen(self, data: bytes) -> bool:
        return data in self.from_client or data in self.from_server

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        replies, requests = await asyncio.open_connection("127.0.0.1", self._target)
        await asyncio.gather(
            self._copy(reader, requests, self.from_client), self._copy(replies, writer, self.from_server)
        )

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, record: bytearray) -> None:
        with suppress(OSError):
            while (data := await reader.read(MiB)) and not writer.is_closing():
                record += data
                writer.write(self.alter(data) if record is self.from_client else data)
        writer.close()


class Site:
    """A server that echoes the payload of each WRITE, and a client that reaches it through an eavesdropper."""

    def __init__(self, directory: Path) -> None:
        authority = Authority()
        self.server_files = authority.issue(directory / "server", "server")
        self.client_files = authority.issue(directory / "client", "client")
        self.set_modes(server=CLEAR, client=CLEAR)
        self._keyring = Keyring.generate()
        self.token = self.sign(volume=1)
        self.volumes: list[int] = []
        """The volume in the token of each request that the server has handled."""
        self.server = Server(verifier=TokenVerifier(self._keyring), tls=self.server_files)
        self.server.handle(WRITE, self._echo, scope="volume")
        self.pool = ChannelPool(token=lambda: self.token, client="test", tls=self.client_files)

    async def start(self) -> None:
        self.port = await self.server.start("127.0.0.1", 0)
        self.eavesdropper = Eavesdropper(self.port)
        self.proxy = await asyncio.start_server(self.eavesdropper.serve, "127.0.0.1", 0)
        self.channel: Channel = self.pool.channel(f"127.0.0.1:{self.proxy.sockets[0].getsockname()[1]}")

    def set_modes(self, *, server: TlsMode, client: TlsMode) -> None:
        write_mode(self.server_files, server)
        write_mode(self.client_files, client)

    def sign(self, *, volume: int) -> bytes:
        return self._keyring.sign(volume_scope(volume), epoch=1, rights="rw", expires=time.time() + 3600)

    def hello(self) -> bytes:
        return msgspec.msgpack.encode({"token": self.token, "client": "test"})

    def _echo(self, request: Request) -> None:
        assert request.identity is not None
        self.volumes.append(request.identity.number)
        request.reply(b"", request.payload)

    async def is_payload_visible(self) -> bool:
        """Make a call, and return whether the eavesdropper has seen its payload."""
        payload = os.urandom(64)
        assert (await self.channel.call(WRITE, b"", payload, timeout=30)).payload == payload
        return self.eavesdropper.has_seen(payload)

    @contextmanager
    def handshake(self, context: ssl.SSLContext | None = None) -> Iterator[tuple[ssl.SSLSocket, socket.socket]]:
        """Offer cleartext as a blocking client. Provide the TLS socket, and the same connection without TLS."""
        context = context or tls.build_context(self.client_files, "client")
        context.set_alpn_protocols([PROTOCOL])
        with (
            socket.create_connection(("127.0.0.1", self.port), timeout=20) as plain,
            context.wrap_socket(plain.dup(), server_hostname=tls.SERVER_NAME) as secure,
        ):
            yield secure, plain


@pytest.fixture
async def site(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> AsyncIterator[Site]:
    monkeypatch.setattr(tls, "TRUST_CHECK_SECONDS", CHECK_SECONDS)
    made = Site(tmp_path)
    await made.start()
    yield made
    await made.pool.close()
    await made.server.stop()
    made.proxy.close()
    await made.proxy.wait_closed()
    await until(lambda: count_accepted() == 0)
    logged = [each.getMessage() for each in caplog.get_records("call") if each.name in ("asyncio", "aiofastnet")]
    assert not [message for message in logged if "took" not in message], "a peer must not be able to fill the log"


def read_to_end(connection: socket.socket) -> bytes:
    """Return all that arrives until the peer closes the connection. Raises TimeoutError if it does not."""
    received = b""
    with suppress(ConnectionError, ssl.SSLError):
        while data := connection.recv(MiB):
            received += data
    return received


def read_statuses(connection: socket.socket, count: int) -> list[int]:
    statuses = []
    with connection.makefile("rb") as stream:
        for _ in range(count):
            *_, status, _request_id, meta_length, payload_length, _crc = HEADER.unpack(stream.read(HEADER_SIZE))
            stream.read(meta_length + payload_length)
            statuses.append(status)
    return statuses


async def test_eavesdropper_sees_the_data_but_no_token_and_no_key(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    key = os.urandom(KEY_SIZE)
    first = site.token
    renewed = site.sign(volume=2)
    monkeypatch.setattr(cleartext.secrets, "token_bytes", lambda _size: key)
    assert await site.is_payload_visible()
    site.token = renewed
    assert await site.is_payload_visible()
    assert site.volumes == [1, 2]
    assert site.eavesdropper.connections == count_accepted() == 1
    # A token ends with its signature, and the rest can be guessed.
    for secret in (first[-8:], renewed[-8:], key[:8]):
        assert not site.eavesdropper.has_seen(secret)


@pytest.mark.parametrize(("server", "client"), [(ENCRYPT, CLEAR), (CLEAR, ENCRYPT), (ENCRYPT, ENCRYPT)])
async def test_connection_stays_encrypted_and_open_unless_both_ends_permit_cleartext(
    site: Site, server: TlsMode, client: TlsMode
) -> None:
    site.set_modes(server=server, client=client)
    assert not await site.is_payload_visible()
    await asyncio.sleep(10 * CHECK_SECONDS)
    assert not await site.is_payload_visible()
    assert site.eavesdropper.connections == 1
    assert count_accepted() == 0


@pytest.mark.parametrize("content", [None, b"", b"authenticateonly", b"\xff"])
async def test_missing_or_invalid_mode_means_encryption(site: Site, content: bytes | None) -> None:
    path = site.server_files.ca.with_name(FILE_NAME)
    path.unlink()
    if content is not None:
        path.write_bytes(content)
    assert not await site.is_payload_visible()


@pytest.mark.parametrize("side", ["server_files", "client_files"])
async def test_either_end_changes_an_open_connection_in_both_directions(site: Site, side: str) -> None:
    assert await site.is_payload_visible()
    for mode in (ENCRYPT, CLEAR, ENCRYPT):
        write_mode(getattr(site, side), mode)
        await until(lambda: not site.channel.connected and count_accepted() == 0)
        assert await site.is_payload_visible() == (mode is CLEAR)


async def test_large_requests_that_waited_for_the_connection_arrive_intact(site: Site) -> None:
    channel = site.pool.channel(f"127.0.0.1:{site.port}")
    payloads = [os.urandom(size) for size in (4 * MiB, 1, 0, MiB + 1, 4 * MiB, 4 * MiB, 4 * MiB)]
    replies = await asyncio.gather(*(channel.call(WRITE, b"", payload, timeout=30) for payload in payloads))
    assert [reply.payload for reply in replies] == payloads
    assert count_accepted() == 1


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
@pytest.mark.parametrize("first_packet", [1, 15, 16, 17, MiB])
async def test_frames_right_behind_the_confirmation_are_served(
    site: Site, first_packet: int, version: ssl.TLSVersion
) -> None:
    def run() -> list[int]:
        context = tls.build_context(site.client_files, "client")
        context.maximum_version = version
        with site.handshake(context) as (secure, plain):
            cipher = HelloCipher(secure.recv(KEY_SIZE))
            data = cipher.encrypt(b"") + encode(HELLO, cipher.encrypt(site.hello()), request_id=1)
            data += encode(WRITE, b"", b"data", request_id=2)
            plain.sendall(data[:first_packet])
            time.sleep(CHECK_SECONDS)
            plain.sendall(data[first_packet:])
            return read_statuses(plain, 2)

    assert await asyncio.to_thread(run) == [0, 0]


@pytest.mark.parametrize("fault", ["unencrypted", "repeated", "of another connection"])
async def test_hello_that_is_not_the_next_of_its_connection_closes_it(site: Site, fault: str) -> None:
    def run() -> None:
        with site.handshake() as (other, _), site.handshake() as (secure, plain):
            cipher, foreign = HelloCipher(secure.recv(KEY_SIZE)), HelloCipher(other.recv(KEY_SIZE))
            plain.sendall(cipher.encrypt(b""))
            foreign.encrypt(b"")
            hellos = {
                "unencrypted": [site.hello()],
                "repeated": [cipher.encrypt(site.hello())] * 2,
                "of another connection": [foreign.encrypt(site.hello())],
            }
            frames = [encode(HELLO, meta, request_id=1) for meta in hellos[fault]]
            plain.sendall(b"".join(frames) + encode(WRITE, request_id=2))
            read_to_end(plain)

    await asyncio.to_thread(run)
    assert not site.volumes


@pytest.mark.parametrize("fault", ["wrong confirmation", "frames in TLS", "frames before the key"])
async def test_client_that_breaks_the_switch_is_disconnected(site: Site, fault: str) -> None:
    frames = encode(HELLO, site.hello(), request_id=1) + encode(WRITE, request_id=2)

    def run() -> None:
        with site.handshake() as (secure, plain), suppress(ConnectionError):
            if fault == "wrong confirmation":
                secure.recv(KEY_SIZE)
                plain.sendall(HelloCipher(bytes(KEY_SIZE)).encrypt(b"") + frames)
            else:
                (secure if fault == "frames in TLS" else plain).sendall(frames)
                # The server may have read those together with the handshake, and may still wait for a confirmation.
                time.sleep(5 * CHECK_SECONDS)
                plain.sendall(frames)
            read_to_end(plain)

    await asyncio.to_thread(run)
    assert not site.volumes
    assert site.server.connections == count_accepted() == 0


async def test_client_that_never_confirms_is_disconnected(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    def run() -> bytes:
        with site.handshake() as (secure, plain):
            secure.recv(KEY_SIZE)
            return read_to_end(plain)

    monkeypatch.setattr(tls_transport, "HANDSHAKE_TIMEOUT", 1.0)
    assert await asyncio.to_thread(run) == b""


async def test_switch_cannot_be_completed_after_the_server_has_returned_to_encryption(site: Site) -> None:
    def run() -> bytes:
        with site.handshake() as (secure, plain):
            cipher = HelloCipher(secure.recv(KEY_SIZE))
            write_mode(site.server_files, ENCRYPT)
            plain.sendall(cipher.encrypt(b"") + encode(MessageType.PING, request_id=1))
            return read_to_end(plain)

    assert await asyncio.to_thread(run) == b""


@pytest.mark.parametrize("certificate", ["none", "foreign"])
async def test_client_without_a_trusted_certificate_gets_no_key(site: Site, tmp_path: Path, certificate: str) -> None:
    context = ssl.create_default_context(cafile=site.client_files.ca)
    context.verify_flags = ssl.VERIFY_DEFAULT
    if certificate == "foreign":
        foreign = Authority().issue(tmp_path / "foreign", "client")
        context.load_cert_chain(foreign.cert, foreign.key)

    def run() -> bytes:
        with site.handshake(context) as (secure, _):
            return read_to_end(secure)

    assert await asyncio.to_thread(run) == b""


async def test_recorded_connection_cannot_be_replayed(site: Site) -> None:
    assert await site.is_payload_visible()

    def run() -> None:
        with socket.create_connection(("127.0.0.1", site.port), timeout=20) as plain:
            plain.sendall(site.eavesdropper.from_client)
            read_to_end(plain)

    await asyncio.to_thread(run)
    assert len(site.volumes) == 1


async def test_offer_of_cleartext_cannot_be_forged(site: Site) -> None:
    """The client offers another protocol, which an attacker changes to the one that the server would accept."""
    other = PROTOCOL[:-1] + "0"
    context = tls.build_context(site.client_files, "client")
    context.set_alpn_protocols([other])
    site.eavesdropper.alter = lambda data: data.replace(other.encode(), PROTOCOL.encode())
    port = site.proxy.sockets[0].getsockname()[1]
    with pytest.raises((ssl.SSLError, ConnectionError)):
        await asyncio.open_connection("127.0.0.1", port, ssl=context, server_hostname=tls.SERVER_NAME)
    assert site.eavesdropper.has_seen(other.encode())
    assert count_accepted() == 0


@pytest.mark.parametrize("fault", ["foreign certificate", "short key", "unrequested key"])
async def test_hostile_server_gets_nothing_in_the_clear(site: Site, tmp_path: Path, fault: str) -> None:
    files = site.server_files
    if fault == "foreign certificate":
        files = Authority().issue(tmp_path / "foreign", "server").model_copy(update={"ca": files.ca})
    if fault == "unrequested key":
        write_mode(site.client_files, ENCRYPT)
    context = tls.build_context(files, "server")
    context.set_alpn_protocols([PROTOCOL])

    def serve(listening: socket.socket) -> bytes:
        plain, _ = listening.accept()
        plain.settimeout(20)
        with plain:
            with suppress(OSError), context.wrap_socket(plain.dup(), server_side=True) as secure:
                secure.sendall(bytes(KEY_SIZE - 1 if fault == "short key" else KEY_SIZE))
                plain.shutdown(socket.SHUT_WR)
            return read_to_end(plain)

    with socket.create_server(("127.0.0.1", 0)) as listening:
        call = site.pool.channel(f"127.0.0.1:{listening.getsockname()[1]}").call(WRITE, b"", b"payload", timeout=30)
        received = await asyncio.to_thread(serve, listening)
    with pytest.raises(Unavailable):
        await call
    assert b"payload" not in received
    assert site.token not in received
