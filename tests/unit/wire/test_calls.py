"""Test requests, replies and errors of the data-plane protocol."""

import asyncio
import socket
import time
import weakref
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from curve_storage.errors import ChunkNotExist, NotLeader, Unauthenticated, Unavailable, Unimplemented
from curve_storage.units import MiB
from curve_storage.wire.channel import Channel, ChannelPool, Reply, ReplyCallback
from curve_storage.wire.frame import KNOWN_LIMITS
from curve_storage.wire.messages import MessageType
from curve_storage.wire.server import Request, Server
from curve_storage.wire.token import Keyring, TokenVerifier, volume_scope


@asynccontextmanager
async def connected(server: Server, token: bytes | None = None) -> AsyncIterator[Channel]:
    port = await server.start("127.0.0.1", 0)
    pool = ChannelPool(token=(lambda: token) if token is not None else None, client="test")
    try:
        yield pool.channel(f"127.0.0.1:{port}")
    finally:
        await pool.close()
        await server.stop()


@pytest.mark.parametrize("size", [0, 1, 4096, 32767, 32768, 200_000, 4 * MiB])
async def test_echo_request_round_trips(size: int) -> None:
    server = Server(verifier=None)
    server.handle(MessageType.CHUNK_WRITE, lambda r: r.reply(r.meta, r.payload), scope="any")
    data = bytes(range(256)) * (size // 256 + 1)
    data = data[:size]
    async with connected(server) as channel:
        replies = await asyncio.gather(
            *[channel.call(MessageType.CHUNK_WRITE, b"m%d" % n, data, timeout=30) for n in range(5)]
        )
        for number, reply in enumerate(replies):
            assert reply.meta == b"m%d" % number
            assert reply.payload == data
        split = await channel.call(MessageType.CHUNK_WRITE, b"", [data[:100], data[100:]], timeout=30)
        assert split.payload == data
    assert server.inflight == 0 and server.inflight_bytes == 0


async def test_reply_callback_runs_once_and_its_exceptions_are_isolated() -> None:
    server = Server(verifier=None)
    server.handle(MessageType.CHUNK_READ, lambda request: request.reply(request.meta), scope="any")
    told: list[object] = []

    def fails(reply: object, error: object) -> None:
        told.append((reply, error))
        raise RuntimeError("a mistake of the caller's")

    def begin(channel: Channel, meta: bytes, ended: object) -> None:
        channel.begin(MessageType.CHUNK_READ, meta, b"", timeout=30, outcome=ReplyCallback(ended))  # type: ignore[arg-type]

    async with connected(server) as channel:
        begin(channel, b"1", fails)
        begin(channel, b"2", lambda reply, _error: told.append(bytes(reply.meta)))
        assert (await channel.call(MessageType.CHUNK_READ, b"3", timeout=30)).meta == b"3"
        assert len(told) == 2 and told[1] == b"2"
    begin(channel, b"4", lambda _reply, error: told.append(error))
    assert isinstance(told[-1], Unavailable) and len(told) == 3, "a call on a closed channel must fail immediately"


@pytest.mark.parametrize("is_one_way", [True, False])
async def test_post_and_begin_send_without_waiting_for_the_event_loop(is_one_way: bool) -> None:
    """The event loop may block on a WAL write next, during which the other replicas must already be writing."""
    loop = asyncio.get_running_loop()
    pool = ChannelPool(token=None, client="test")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        channel = pool.channel(f"127.0.0.1:{listener.getsockname()[1]}")
        assert not channel.post(MessageType.RAFT_BATCH, b""), "the first message only opens the connection"
        peer, _ = await loop.sock_accept(listener)
    try:
        assert await loop.sock_recv(peer, 4096), "a connection begins with HELLO"
        if is_one_way:
            channel.post(MessageType.RAFT_BATCH, b"urgent")
        else:
            channel.begin(MessageType.CHUNK_READ, b"urgent", b"", timeout=30, outcome=ReplyCallback(lambda *_: None))
        peer.settimeout(30)
        assert peer.recv(4096).endswith(b"urgent")
    finally:
        await pool.close()
        peer.close()


def test_completed_call_releases_its_callback() -> None:
    """The call's payload must be freed with it, without waiting for garbage collection."""

    class Call:
        def __init__(self) -> None:
            self.answer = ReplyCallback(self.ended)

        def ended(self, reply: Reply | None, error: BaseException | None) -> None:
            pass

    call = Call()
    answer = call.answer
    remains = weakref.ref(call)
    answer.set_result(Reply(b"", memoryview(b"")))
    del call
    assert answer.done() and remains() is None


async def test_errors_reach_the_client_with_all_fields() -> None:
    server = Server(verifier=None)

    def handler(request: Request) -> None:
        raise NotLeader("go away", leader="7", where="copyset 3", todo="Ask 7")

    server.handle(MessageType.CHUNK_READ, handler, scope="any")
    server.handle(MessageType.CHUNK_INFO, lambda r: r.fail(ChunkNotExist("none")), scope="any")
    async with connected(server) as channel:
        with pytest.raises(NotLeader) as caught:
            await channel.call(MessageType.CHUNK_READ, b"", timeout=10)
        error = caught.value
        assert (error.what, error.where, error.todo, error.leader) == ("go away", "copyset 3", "Ask 7", "7")
        with pytest.raises(ChunkNotExist):
            await channel.call(MessageType.CHUNK_INFO, b"", timeout=10)


async def test_server_requires_a_token_for_everything_but_ping() -> None:
    keyring = Keyring.generate()
    server = Server(verifier=TokenVerifier(keyring))
    server.handle(MessageType.CHUNK_INFO, lambda r: r.reply(b"ok"), scope="volume")
    async with connected(server) as channel:
        with pytest.raises(Unauthenticated):
            await channel.call(MessageType.CHUNK_INFO, b"", timeout=10)
        await channel.call(MessageType.PING, b"", timeout=10)
    good = keyring.sign(volume_scope(4), epoch=1, rights="rw", expires=time.time() + 3600)
    async with connected(server, good) as channel:
        assert (await channel.call(MessageType.CHUNK_INFO, b"", timeout=10)).meta == b"ok"


async def test_unknown_request_type_is_rejected_without_closing_the_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    server = Server(verifier=None)
    # Let the client send a message type that the server does not know.
    monkeypatch.setitem(KNOWN_LIMITS, 999, (MiB, MiB))
    held: list[Request] = []
    server.handle(MessageType.CHUNK_INFO, held.append, scope="any")
    async with connected(server) as channel:
        waiting = asyncio.ensure_future(channel.call(MessageType.CHUNK_INFO, b"", timeout=30))
        for size in (0, 10, 100_000):
            with pytest.raises(Unimplemented, match="type 999 is not known here"):
                await channel.call(999, b"meta", bytes(size), timeout=30)
        held[0].reply(b"still here")
        assert (await waiting).meta == b"still here"
    assert not server.violations


async def test_server_returns_a_retryable_error_before_its_handlers_are_registered() -> None:
    """A chunkserver listens before it has registered, and its callers must not treat that as a permanent failure."""
    server = Server(verifier=None)
    server.not_ready = "the chunkserver is starting"
    async with connected(server) as channel:
        with pytest.raises(Unavailable, match="is starting"):
            await channel.call(MessageType.CHUNK_READ, b"", timeout=30)
        server.handle(MessageType.CHUNK_READ, lambda request: request.reply(b"here"), scope="any")
        server.not_ready = ""
        assert (await channel.call(MessageType.CHUNK_READ, b"", timeout=30)).meta == b"here"
        with pytest.raises(Unimplemented):
            await channel.call(MessageType.CHUNK_INFO, b"", timeout=30)
