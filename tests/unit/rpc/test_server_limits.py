"""Test that idle connections to a gRPC port cannot use up the descriptors of the process."""

from __future__ import annotations

import asyncio
import resource

import grpc
import pytest

from curve_storage.rpc.server import create_server, listen
from tests.support.idle_connections import idle_connections


async def test_connections_beyond_the_limit_are_refused_until_others_end(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(resource, "getrlimit", lambda _: (16, 16))
        server = create_server()
    port = listen(server, "127.0.0.1:0")
    await server.start()

    async def wait_for(code: grpc.StatusCode) -> None:
        options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
        async with asyncio.timeout(20):
            while True:
                async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", options) as channel:
                    if await channel.unary_unary("/absent/Method")(b"").code() == code:
                        return
                await asyncio.sleep(0.1)

    try:
        async with idle_connections(port, 20):
            await wait_for(grpc.StatusCode.UNAVAILABLE)
        await wait_for(grpc.StatusCode.UNIMPLEMENTED)
    finally:
        await server.stop(0)
