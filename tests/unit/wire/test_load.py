"""Test limits, deadlines, backpressure and reconnection of the data-plane protocol, over real sockets."""

import asyncio
import os
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

import pytest

from curve_storage.errors import (
    DeadlineExceeded,
    Internal,
    InvalidArgument,
    Overloaded,
    Unavailable,
    Unimplemented,
)
from curve_storage.units import KiB, MiB
from curve_storage.wire.channel import Channel, ChannelPool, split_address
from curve_storage.wire.connection import LARGE_PAYLOAD, RECEIVE_BUFFER
from curve_storage.wire.frame import HEADER, HEADER_SIZE, REPLY
from curve_storage.wire.messages import DEFAULT_MAX_META, MessageType, unpack_chunk
from curve_storage.wire.server import Request, Server
from tests.support.frames import encode

WRITE = MessageType.CHUNK_WRITE
READ = MessageType.CHUNK_READ
INFO = MessageType.CHUNK_INFO


@asynccontextmanager
async def serving(server: Server) -> AsyncIterator[Channel]:
    port = await server.start("127.0.0.1", 0)
    pool = ChannelPool(token=None, client="test")
    try:
        yield pool.channel(f"127.0.0.1:{port}")
    finally:
        await pool.close()
        await server.stop()


async def until(condition: Callable[[], bool], timeout: float = 30) -> None:
    async with asyncio.timeout(timeout):
        while not condition():
            await asyncio.sleep(0.005)


async def test_request_over_the_count_limit_is_rejected_immediately() -> None:
    held: list[Request] = []
    server = Server(verifier=None, max_inflight=4)
    server.handle(INFO, held.append, scope="any")
    async with serving(server) as channel:
        calls = [channel.call(INFO, b"%d" % number, timeout=60) for number in range(10)]
        await until(lambda: sum(call.done() for call in calls) == 6)
        assert [call.done() for call in calls] == [False] * 4 + [True] * 6
        for call in calls[4:]:
            with pytest.raises(Overloaded):
                await call
        await channel.call(MessageType.PING, b"", timeout=30)
        for request in held[:4]:
            request.reply(request.meta)
        assert [bytes((await call).meta) for call in calls[:4]] == [b"0", b"1", b"2", b"3"]
        held.clear()
        again = channel.call(INFO, b"x", timeout=60)
        await until(lambda: bool(held))
        held[0].reply(b"y")
        assert (await again).meta == b"y"
    assert server.inflight == 0 and server.refused == 6


@pytest.mark.parametrize("size", [8 * KiB, MiB])
async def test_request_over_the_byte_limit_is_rejected(size: int) -> None:
    held: list[Request] = []
    server = Server(verifier=None, max_inflight_bytes=3 * size)
    server.handle(WRITE, held.append, scope="any")
    data = b"d" * size
    async with serving(server) as channel:
        calls = [channel.call(WRITE, b"", data, timeout=60) for _ in range(6)]
        await until(lambda: sum(call.done() for call in calls) == 3)
        assert server.inflight_bytes == 3 * size
        for request in held:
            assert request.payload == data
            request.reply(b"ok")
        assert [bytes((await call).meta) for call in calls[:3]] == [b"ok"] * 3
        for call in calls[3:]:
            with pytest.raises(Overloaded):
                await call
    assert (server.inflight, server.inflight_bytes) == (0, 0)


async def test_long_polls_can_be_exempted_from_the_limits() -> None:
    held: list[Request] = []

    def hold(request: Request) -> None:
        request.stop_counting()
        held.append(request)

    server = Server(verifier=None, max_inflight=1)
    server.handle(INFO, hold, scope="any")
    async with serving(server) as channel:
        calls = [channel.call(INFO, b"", timeout=60) for _ in range(3)]
        await until(lambda: len(held) == 3)
        for request in held:
            request.reply()
        for call in calls:
            await call
        assert (server.inflight, server.inflight_bytes) == (0, 0)


async def test_request_over_the_byte_limit_is_served_when_it_is_the_only_one() -> None:
    server = Server(verifier=None, max_inflight_bytes=KiB)
    server.handle(WRITE, lambda request: request.reply(b"%d" % len(request.payload)), scope="any")
    async with serving(server) as channel:
        assert (await channel.call(WRITE, b"", bytes(MiB), timeout=30)).meta == b"%d" % MiB


async def test_calls_fail_at_their_deadline() -> None:
    held: list[Request] = []
    server = Server(verifier=None)
    server.handle(INFO, held.append, scope="any")
    async with serving(server) as channel:
        await channel.call(MessageType.PING, b"", timeout=30)
        late = channel.call(INFO, b"late", timeout=0.1)
        patient = channel.call(INFO, b"patient", timeout=60)
        with pytest.raises(DeadlineExceeded) as caught:
            await late
        assert caught.value.where == channel.address
        await until(lambda: len(held) == 2)
        for request in held:
            # The first reply arrives after its call's deadline.
            request.reply(request.meta)
        assert (await patient).meta == b"patient"
        abandoned = channel.call(INFO, b"", timeout=60)
        abandoned.cancel()
        await until(lambda: len(held) == 3)
        held[2].reply()
        held.clear()
        assert (await channel.call(MessageType.PING, b"", timeout=30)).meta == b""


async def test_deadline_applies_while_connecting() -> None:
    # This socket never accepts, so its backlog is full after a few connections.
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        silent.listen(0)
        fillers = []
        for _ in range(4):
            filler = socket.socket()
            filler.setblocking(False)
            filler.connect_ex(silent.getsockname())
            fillers.append(filler)
        pool = ChannelPool(token=None, client="test")
        with pytest.raises(DeadlineExceeded):
            await pool.channel(f"127.0.0.1:{silent.getsockname()[1]}").call(INFO, b"", timeout=0.2)
        await pool.close()
        for filler in fillers:
            filler.close()


async def test_handler_bugs_and_invalid_requests_are_returned_as_errors() -> None:
    server = Server(verifier=None)

    def broken(request: Request) -> None:
        raise ZeroDivisionError("oops")

    def twice(request: Request) -> None:
        request.reply(b"one")
        with pytest.raises(Internal, match="twice"):
            request.reply(b"two")

    server.handle(INFO, broken, scope="any")
    server.handle(READ, lambda request: request.reply(b"", bytes(5 * MiB)), scope="any")
    server.handle(WRITE, twice, scope="any")
    server.handle(
        MessageType.CHUNK_DELETE, lambda request: request.reply(unpack_chunk(request.meta).pack()), scope="any"
    )
    async with serving(server) as channel:
        with pytest.raises(Internal, match="ZeroDivisionError"):
            await channel.call(INFO, b"", timeout=30)
        with pytest.raises(Internal, match="reply is too large"):
            await channel.call(READ, b"", timeout=30)
        assert (await channel.call(WRITE, b"", timeout=30)).meta == b"one"
        with pytest.raises(InvalidArgument, match="malformed meta"):
            await channel.call(MessageType.CHUNK_DELETE, b"short", timeout=30)
        with pytest.raises(Unimplemented):
            await channel.call(MessageType.FENCE, b"", timeout=30)
        with pytest.raises(InvalidArgument, match="over the limit"):
            await channel.call(WRITE, b"", bytes(4 * MiB + 1), timeout=30)
        with pytest.raises(InvalidArgument, match="over the limit"):
            await channel.call(INFO, bytes(64 * KiB + 1), timeout=30)
    assert server.inflight == 0


async def test_channel_reconnects_after_connection_loss() -> None:
    held: list[Request] = []
    server = Server(verifier=None)
    server.handle(INFO, held.append, scope="any")
    port = await server.start("127.0.0.1", 0)
    pool = ChannelPool(token=None, client="test")
    channel = pool.channel(f"127.0.0.1:{port}")
    call = channel.call(INFO, b"", timeout=60)
    await until(lambda: bool(held))
    await server.stop()
    with pytest.raises(Unavailable, match="connection lost"):
        await call
    held[0].reply(b"to nobody")
    with pytest.raises(Unavailable, match="cannot connect") as caught:
        await channel.call(INFO, b"", timeout=60)
    assert caught.value.where == channel.address and caught.value.todo
    assert channel.post(INFO, b"") is False
    second = Server(verifier=None)
    second.handle(INFO, lambda request: request.reply(b"back"), scope="any")
    await second.start("127.0.0.1", port)
    async with asyncio.timeout(30):
        while True:
            try:
                assert (await channel.call(INFO, b"", timeout=10)).meta == b"back"
                break
            except Unavailable:
                await asyncio.sleep(0.02)
    await pool.close()
    with pytest.raises(Unavailable, match="closed"):
        await channel.call(INFO, b"", timeout=10)
    await second.stop()


async def test_one_way_messages_arrive_in_order() -> None:
    seen: list[int] = []
    server = Server(verifier=None, max_inflight=1)
    server.handle(MessageType.RAFT_BATCH, lambda request: seen.append(int(bytes(request.meta))), scope="cluster")
    async with serving(server) as channel:
        # The first message is dropped, and only starts the connection.
        assert channel.post(MessageType.RAFT_BATCH, b"-1") is False
        await until(lambda: channel.connected)
        for number in range(500):
            payload = [b"x" * 100, bytes(number * 300)]
            while not channel.post(MessageType.RAFT_BATCH, b"%d" % number, payload):
                # The send queue is full, so let it drain.
                await asyncio.sleep(0)
        await until(lambda: len(seen) == 500)
    assert seen == list(range(500))


async def test_one_way_frames_with_large_metadata_and_payloads_are_delivered() -> None:
    sizes: list[tuple[int, int]] = []
    server = Server(verifier=None)
    server.handle(
        MessageType.RAFT_BATCH, lambda request: sizes.append((len(request.meta), len(request.payload))), scope="any"
    )
    wanted = [(70_000, 0), (4 * MiB, 10), (100_000, 6 * MiB), (3, 3), (128 * KiB, 40 * KiB)]
    async with serving(server) as channel:
        await channel.call(MessageType.PING, b"", timeout=30)
        for meta, payload in wanted:
            assert channel.post(MessageType.RAFT_BATCH, bytes(meta), bytes(payload))
            await until(lambda: not channel._link.paused)  # type: ignore[union-attr]
        await channel.call(MessageType.PING, b"", timeout=30)
    assert sizes == wanted


@pytest.mark.parametrize("payload", [0, 1, LARGE_PAYLOAD - 1, LARGE_PAYLOAD])
async def test_frames_around_the_size_of_the_receive_buffer_are_delivered(payload: int) -> None:
    received: list[tuple[bytes, bytes]] = []
    server = Server(verifier=None)
    server.handle(
        MessageType.RAFT_BATCH, lambda got: received.append((bytes(got.meta), bytes(got.payload))), scope="any"
    )
    limits = (DEFAULT_MAX_META, RECEIVE_BUFFER - HEADER_SIZE - payload, RECEIVE_BUFFER - HEADER_SIZE)
    sent = [(os.urandom(limit + extra), os.urandom(payload)) for limit in limits for extra in (-1, 0, 1)]
    async with serving(server) as channel:
        await channel.call(MessageType.PING, b"", timeout=30)
        for frame in sent:
            assert channel.post(MessageType.RAFT_BATCH, *frame)
            await channel.call(MessageType.PING, b"", timeout=30)
    assert received == sent


@pytest.mark.medium
async def test_server_applies_backpressure_to_a_client_that_does_not_read() -> None:
    served = 0
    data = bytes(MiB)

    def read(request: Request) -> None:
        nonlocal served
        served += 1
        request.reply(b"", data)

    server = Server(verifier=None)
    server.handle(READ, read, scope="any")
    port = await server.start("127.0.0.1", 0)
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    reader._transport.pause_reading()  # type: ignore[attr-defined]
    total = 200
    for number in range(total):
        # The requests total 200 KB, which is more than one receive buffer.
        writer.write(encode(READ, bytes(1000), request_id=number + 1))
    await until(lambda: served > 0)
    for _ in range(50):
        await asyncio.sleep(0.01)
    assert served < total, "requests went on being served although nobody reads the replies"
    reader._transport.resume_reading()  # type: ignore[attr-defined]
    for number in range(total):
        header = HEADER.unpack(await asyncio.wait_for(reader.readexactly(HEADER_SIZE), 30))
        assert (header[5], header[2], header[7]) == (number + 1, REPLY, MiB)
        assert await reader.readexactly(MiB) == data
    writer.close()
    await server.stop()


async def test_client_bounds_data_sent_to_a_server_that_does_not_read() -> None:
    # Keep a reference to each connection. The event loop holds none while reading is paused, so garbage collection
    # would close it.
    accepted = []

    async def ignore(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        accepted.append(writer)
        reader._transport.pause_reading()  # type: ignore[attr-defined]

    listening = socket.create_server(("127.0.0.1", 0))
    # Limit the receive buffer, because the kernel would otherwise absorb an unpredictable amount of data.
    listening.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 * KiB)
    deaf = await asyncio.start_server(ignore, sock=listening)
    pool = ChannelPool(token=None, client="test")
    channel = pool.channel(f"127.0.0.1:{deaf.sockets[0].getsockname()[1]}")
    data = bytes(4 * MiB)
    first = channel.call(WRITE, b"", data, timeout=60)
    await until(lambda: channel.connected)
    calls = []
    refused = []
    for _ in range(60):
        calls.append(channel.call(WRITE, b"", data, timeout=60))
        await asyncio.sleep(0)
        refused += [calls[-1]] * calls[-1].done()
    assert len(accepted) == 1 and len(refused) > 30
    with pytest.raises(Overloaded):
        # Use the first rejected call. The last call may be accepted, because the kernel may have taken more data by
        # then.
        await refused[0]
    assert channel.post(MessageType.RAFT_BATCH, b"") is False
    await pool.close()
    await asyncio.gather(first, *calls, return_exceptions=True)
    accepted[0].close()
    deaf.close()


async def test_channel_keeps_one_connection_until_it_is_dropped() -> None:
    peers = set()
    server = Server(verifier=None)

    def handler(request: Request) -> None:
        peers.add(request.peer)
        request.reply()

    server.handle(INFO, handler, scope="any")
    port = await server.start("127.0.0.1", 0)
    pool = ChannelPool(token=None, client="test")
    channel = pool.channel(f"127.0.0.1:{port}")
    await asyncio.gather(*[channel.call(INFO, b"", timeout=30) for _ in range(9)])
    assert len(peers) == 1
    await pool.drop(f"127.0.0.1:{port}")
    await until(lambda: server.connections == 0)
    assert pool.channel(f"127.0.0.1:{port}") is not channel
    await pool.close()
    await server.stop()


async def test_connection_over_the_limit_is_rejected_with_an_error() -> None:
    server = Server(verifier=None, max_connections=2)
    port = await server.start("127.0.0.1", 0)
    kept = [await asyncio.open_connection("127.0.0.1", port) for _ in range(2)]
    await until(lambda: server.connections == 2)
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    header = HEADER.unpack(await asyncio.wait_for(reader.readexactly(HEADER_SIZE), 30))
    assert header[2] == REPLY and header[5] == 0
    assert b"too many connections" in await asyncio.wait_for(reader.read(), 30)
    for _reader, one in [*kept, (reader, writer)]:
        one.close()
    await server.stop()


@pytest.mark.virtual_time
async def test_server_closes_a_connection_that_stalls_in_the_middle_of_a_frame() -> None:
    server = Server(verifier=None, stall_timeout=0.5)
    server.handle(WRITE, lambda request: request.reply(), scope="any")
    port = await server.start("127.0.0.1", 0)
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(encode(WRITE, b"", bytes(MiB), request_id=1)[:1000])
    await until(lambda: server.inflight_bytes == MiB)
    assert await asyncio.wait_for(reader.read(), 30) == b""
    assert (server.inflight, server.inflight_bytes) == (0, 0)
    writer.close()
    await server.stop()


@pytest.mark.virtual_time
async def test_request_that_stalls_on_a_broken_link_soon_gives_way_to_others_but_a_slow_one_does_not() -> None:
    server = Server(verifier=None, max_inflight_bytes=2 * MiB)
    server.handle(WRITE, lambda request: request.reply(), scope="any")
    async with serving(server) as channel:
        host, port = split_address(channel.address)
        _, stalled = await asyncio.open_connection(host, port)
        replies, slow = await asyncio.open_connection(host, port)
        frame = encode(WRITE, b"", bytes(MiB), request_id=1)
        sent = 1000
        stalled.write(frame[:sent])
        slow.write(frame[:sent])
        await asyncio.sleep(15)
        assert server.inflight == 2, "without an overload, a client may pause for longer"

        accepted = 0
        for _ in range(10):
            slow.write(frame[sent : sent + 1])
            sent += 1
            await asyncio.sleep(1)
            with suppress(Overloaded):
                await channel.call(WRITE, b"", bytes(MiB), timeout=30)
                accepted += 1
        assert 0 < accepted < 10
        slow.write(frame[sent:])
        assert HEADER.unpack(await replies.readexactly(HEADER_SIZE))[2] == REPLY
        stalled.close()
        slow.close()
