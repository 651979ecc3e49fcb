"""Test backpressure, closing and hostile peers on TLS connections of the data plane, over real sockets."""

import asyncio
import os
import socket
import ssl
import struct
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from curve_storage.errors import Overloaded, Unavailable
from curve_storage.startup.config import TlsFiles
from curve_storage.system.buffers import BufferPool
from curve_storage.units import KiB, MiB
from curve_storage.wire import tls_transport
from curve_storage.wire.channel import Channel, ChannelPool
from curve_storage.wire.connection import RECEIVE_BUFFER, WRITE_HIGH
from curve_storage.wire.frame import HEADER, HEADER_SIZE
from curve_storage.wire.messages import MessageType
from curve_storage.wire.server import Request, Server, ServerConnection
from curve_storage.wire.tls import SERVER_NAME, build_context
from testkit.certificates import Authority
from tests.support.frames import encode
from tests.unit.wire.test_load import until

WRITE = MessageType.CHUNK_WRITE
READ = MessageType.CHUNK_READ
PING = MessageType.PING
DATA = BufferPool().take(MiB)
DATA[:] = os.urandom(MiB)
Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


@dataclass
class Site:
    """A TLS server that answers READ with `DATA`, and keeps each WRITE in `writes` without answering it."""

    server: Server
    files: TlsFiles
    pool: ChannelPool
    port: int = 0
    reads: int = 0
    writes: list[Request] = field(default_factory=list)

    def read(self, request: Request) -> None:
        self.reads += 1
        request.reply(b"", DATA, flush=True)

    @property
    def channel(self) -> Channel:
        return self.pool.channel(f"127.0.0.1:{self.port}")

    @property
    def connection(self) -> ServerConnection:
        (only,) = self.server._connections
        return only

    async def connect(self) -> Streams:
        """Connect with the event loop's own TLS layer, which stops reading when the reader's buffer is full."""
        context = build_context(self.files, "client")
        streams = await asyncio.open_connection("127.0.0.1", self.port, ssl=context, server_hostname=SERVER_NAME)
        await until(lambda: self.server.connections > 0)
        return streams


@pytest.fixture
async def site(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> AsyncIterator[Site]:
    files = Authority().issue(tmp_path, "both")
    made = Site(Server(verifier=None, tls=files), files, ChannelPool(token=None, client="test", tls=files))
    made.server.handle(READ, made.read, scope="any")
    made.server.handle(WRITE, made.writes.append, scope="any")
    made.port = await made.server.start("127.0.0.1", 0)
    yield made
    await made.pool.close()
    await made.server.stop()
    logged = [each.getMessage() for each in caplog.get_records("call") if each.name in ("asyncio", "aiofastnet")]
    assert not [message for message in logged if "took" not in message], "a peer must not be able to fill the log"


def read_requests(count: int, meta_size: int = 0) -> bytes:
    return b"".join(encode(READ, bytes(meta_size), request_id=number + 1) for number in range(count))


async def expect_replies(reader: asyncio.StreamReader, count: int) -> None:
    async with asyncio.timeout(30):
        for number in range(count):
            assert HEADER.unpack(await reader.readexactly(HEADER_SIZE))[5] == number + 1
            assert await reader.readexactly(MiB) == DATA.tobytes()


async def test_small_and_large_requests_arrive_intact_and_in_order(site: Site) -> None:
    sizes = [0, 1, 16 * KiB, 128 * KiB - 1, 128 * KiB, 128 * KiB + 1, 4 * MiB, 3, 4 * MiB, 4 * KiB] * 2
    sent = [os.urandom(size) for size in sizes]
    calls = [site.channel.call(WRITE, b"", bytearray(payload), timeout=30) for payload in sent]
    await until(lambda: len(site.writes) == len(sent))
    for request in site.writes:
        request.reply(b"", request.payload)
    assert [bytes(request.payload) for request in site.writes] == sent
    assert [bytes(reply.payload) for reply in await asyncio.gather(*calls)] == sent


async def test_server_stops_serving_a_client_that_does_not_read_and_copies_no_replies(site: Site) -> None:
    reader, writer = await site.connect()
    writer.write(read_requests(80, 6000))
    await until(lambda: site.connection.paused)
    await asyncio.sleep(0.2)
    assert site.reads < 80 and site.connection.unsent > WRITE_HIGH // 4
    assert site.connection.transport._inner.get_write_buffer_size() <= 256 * KiB  # type: ignore[union-attr]
    await expect_replies(reader, 80)
    assert site.connection.unsent == 0 and not site.connection.paused
    writer.close()


@pytest.mark.medium
async def test_many_connections_cannot_multiply_the_memory_for_replies(site: Site) -> None:
    def read(request: Request) -> None:
        request.reserve_reply(4 * MiB)
        accepted.append(request)

    accepted: list[Request] = []
    site.server.handle(READ, read, scope="any")
    for _ in range(80):
        _, writer = await site.connect()
        writer.write(read_requests(2))
        writer.close()
    await until(lambda: site.server.requests()[READ] == 160)
    assert len(accepted) * 4 * MiB == 512 * MiB
    while accepted:
        accepted.pop().reply()
    call = site.channel.call(READ, b"", timeout=30)
    await until(lambda: bool(accepted))
    accepted[0].reply()
    await call


@pytest.mark.medium
async def test_connections_with_unread_replies_give_way_to_another_client(site: Site) -> None:
    def read(request: Request) -> None:
        request.reserve_reply(MiB)
        request.reply(b"", DATA)

    site.server.handle(READ, read, scope="any")
    writers = []
    # The kernel's buffers take a few MiB of each connection, so this leaves more than 512 MiB unread.
    for _ in range(160):
        _, writer = await site.connect()
        writer.transport.pause_reading()
        writers.append(writer)
        served = site.server.requests()[READ]
        writer.write(read_requests(16))
        await until(lambda served=served: site.server.requests()[READ] > served)
    replies = site.server.replies
    assert replies.has_more_pending_than(448 * MiB) and not replies.has_more_pending_than(513 * MiB)
    await asyncio.gather(*(site.channel.call(READ, b"", timeout=30) for _ in range(4)))
    for writer in writers:
        writer.transport.abort()


async def test_request_that_was_received_before_a_pause_is_served_after_it(site: Site) -> None:
    def flood(request: Request) -> None:
        for number in range(32):
            request.connection.send(READ, 0, 0, number + 1, b"", DATA, flush=True)

    site.server.handle(WRITE, flood, scope="any")
    reader, writer = await site.connect()
    # The end of the large payload fills its buffer exactly, so the next request remains in the TLS layer.
    frame = encode(WRITE, b"", bytes(64 * KiB), request_id=100)
    writer.write(frame[:-100])
    await until(lambda: site.connection.received == len(frame) - 100)
    writer.write(frame[-100:] + encode(READ, request_id=33))
    await expect_replies(reader, 33)
    writer.close()


async def test_client_bounds_data_sent_to_a_server_that_does_not_read(site: Site) -> None:
    await site.channel.call(PING, b"", timeout=30)
    site.connection.transport.pause_reading()  # type: ignore[union-attr]
    calls = []
    for _ in range(200):
        calls.append(site.channel.call(WRITE, b"", DATA, timeout=60))
        await asyncio.sleep(0)
    assert sum(call.done() and isinstance(call.exception(), Overloaded) for call in calls) > 50
    await site.pool.close()
    await asyncio.gather(*calls, return_exceptions=True)


async def test_closing_server_first_sends_the_queued_replies(site: Site) -> None:
    reader, writer = await site.connect()
    writer.write(read_requests(24))
    await until(lambda: site.reads == 24)
    assert site.connection.unsent > MiB
    site.connection.close()
    await expect_replies(reader, 24)
    assert await asyncio.wait_for(reader.read(), 30) == b""
    writer.close()


@pytest.mark.parametrize("ending", ["close_notify", "half-close", "reset"])
async def test_connection_that_ends_within_a_frame_releases_everything(site: Site, ending: str) -> None:
    _reader, writer = await site.connect()
    writer.write(encode(WRITE, b"", DATA, request_id=1)[: 100 * KiB])
    await until(lambda: site.server.inflight_bytes == MiB)
    with socket.socket(fileno=os.dup(writer.get_extra_info("socket").fileno())) as raw:
        if ending == "close_notify":
            writer.close()
        elif ending == "half-close":
            raw.shutdown(socket.SHUT_WR)
        else:
            raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            writer.transport.abort()
    await until(lambda: site.server.connections == 0)
    assert (site.server.inflight, site.server.inflight_bytes, site.writes) == (0, 0, [])
    writer.transport.abort()


async def test_reset_that_arrives_together_with_data_ends_the_connection(site: Site) -> None:
    context = build_context(site.files, "client")
    raw = socket.create_connection(("127.0.0.1", site.port), 30)
    with await asyncio.to_thread(context.wrap_socket, raw, server_hostname=SERVER_NAME) as client:
        await until(lambda: site.server.connections == 1)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        client.sendall(encode(WRITE, b"", b"data", request_id=1))
    await until(lambda: site.server.connections == 0, timeout=10)


async def test_paused_connection_ends_when_the_client_is_gone(site: Site) -> None:
    _reader, writer = await site.connect()
    writer.write(read_requests(32))
    await until(lambda: site.connection.paused)
    writer.transport.abort()
    await until(lambda: site.server.connections == 0)


async def test_calls_fail_when_the_connection_breaks_and_the_channel_reconnects(site: Site) -> None:
    call = site.channel.call(WRITE, b"", DATA, timeout=30)
    await until(lambda: bool(site.writes))
    site.connection.transport.abort()  # type: ignore[union-attr]
    with pytest.raises(Unavailable, match="connection lost"):
        await call
    site.writes[0].reply(b"to nobody")
    await until(lambda: site.channel.post(MessageType.RAFT_BATCH, b""))
    assert (await site.channel.call(READ, b"", timeout=30)).payload == DATA


async def test_forged_record_closes_the_connection(site: Site) -> None:
    _reader, writer = await site.connect()
    os.write(writer.get_extra_info("socket").fileno(), b"\x17\x03\x03\x00\x40" + os.urandom(64))
    await until(lambda: site.server.connections == 0)
    writer.transport.abort()


async def test_garbage_that_fills_the_receive_buffer_is_one_violation(site: Site) -> None:
    reader, writer = await site.connect()
    connection = site.connection
    # A large request first makes the kernel enlarge its buffers, so that the garbage arrives in one piece.
    writer.write(encode(WRITE, b"", bytes(4 * MiB), request_id=1))
    await until(lambda: bool(site.writes))
    writer.write(b"x" * 2 * RECEIVE_BUFFER)
    await until(lambda: connection.broken)
    assert b"not a Curve frame" in await asyncio.wait_for(reader.read(1000), 30)
    assert site.server.violations == 1
    writer.transport.abort()


@pytest.mark.parametrize("sent", [b"", b"\x16\x03\x01\x02\x00\x01", b"GET / HTTP/1.1\r\n\r\n"])
@pytest.mark.parametrize("resets", [False, True])
async def test_abandoned_handshake_leaves_no_descriptor(site: Site, sent: bytes, resets: bool) -> None:
    await site.channel.call(PING, b"", timeout=30)
    descriptors = len(os.listdir("/proc/self/fd"))
    with socket.create_connection(("127.0.0.1", site.port)) as raw:
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))
        raw.sendall(sent)
    await asyncio.sleep(0.05)
    await until(lambda: len(os.listdir("/proc/self/fd")) <= descriptors, timeout=10)
    assert site.server.connections == 1


async def test_silent_client_is_disconnected(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tls_transport, "HANDSHAKE_TIMEOUT", 0.1)
    reader, writer = await asyncio.open_connection("127.0.0.1", site.port)
    assert await asyncio.wait_for(reader.read(), 10) == b""
    writer.close()


async def test_client_without_a_certificate_is_not_served(site: Site) -> None:
    context = ssl.create_default_context(cafile=site.files.ca)
    context.verify_flags = ssl.VERIFY_DEFAULT
    reader, writer = await asyncio.open_connection("127.0.0.1", site.port, ssl=context, server_hostname=SERVER_NAME)
    writer.write(read_requests(1))
    with suppress(ConnectionError, ssl.SSLError):
        assert await asyncio.wait_for(reader.read(), 30) == b""
    assert site.reads == 0 and site.server.connections == 0
    writer.transport.abort()


async def test_client_rejects_a_server_of_another_authority(site: Site, tmp_path: Path) -> None:
    # The server accepts this client, so only the client's own check can fail.
    other = Authority("other").issue(tmp_path / "other", "other")
    pool = ChannelPool(token=None, client="test", tls=site.files.model_copy(update={"ca": other.ca}))
    with pytest.raises(Unavailable, match="CERTIFICATE_VERIFY_FAILED"):
        await pool.channel(f"127.0.0.1:{site.port}").call(PING, b"", timeout=30)
    await pool.close()


async def test_client_rejects_a_certificate_without_the_server_name(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Otherwise a node could pose as a server with its own certificate.
    monkeypatch.setattr(tls_transport, "SERVER_NAME", "another-name")
    with pytest.raises(Unavailable, match="CERTIFICATE_VERIFY_FAILED"):
        await site.channel.call(PING, b"", timeout=30)
