"""Test that the replies which a server completes together share one write to the socket."""

import asyncio

import pytest

from curve_storage.wire.channel import ChannelPool
from curve_storage.wire.messages import MessageType
from curve_storage.wire.server import ANY, Request, Server, ServerConnection
from tests.unit.compiled.detection import is_compiled


@pytest.mark.skipif(is_compiled(ServerConnection), reason="compiled code does not call a replaced method")
async def test_urgent_replies_wait_only_while_they_are_gathered(monkeypatch: pytest.MonkeyPatch) -> None:
    requests: asyncio.Queue[Request] = asyncio.Queue()
    server = Server(verifier=None)
    server.handle(MessageType.CHUNK_WRITE, requests.put_nowait, scope=ANY)
    pool = ChannelPool(token=None, client="test")
    channel = pool.channel(f"127.0.0.1:{await server.start('127.0.0.1', 0)}")
    calls = [asyncio.ensure_future(channel.call(MessageType.CHUNK_WRITE, b"", timeout=30)) for _ in range(4)]
    *together, alone = [await requests.get() for _ in calls]
    flushes = []
    flush = ServerConnection.flush
    monkeypatch.setattr(ServerConnection, "flush", lambda self: (flushes.append(self), flush(self)))

    server.gather_replies()
    for request in together:
        request.reply(flush=True)
    assert not flushes
    server.flush_replies()
    assert len(flushes) == 1
    alone.reply(flush=True)
    assert len(flushes) == 2

    await asyncio.gather(*calls)
    await pool.close()
    await server.stop()
