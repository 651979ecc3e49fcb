"""Test that connections to a gRPC port can neither keep a client out nor use up the descriptors of the process."""

import asyncio
import resource
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest

from curve_storage.rpc.channel import read_credentials, tcp_channel
from curve_storage.rpc.server import create_server, listen
from curve_storage.startup.config import TlsFiles
from testkit.tls_handshake import client_hello, write_certificate
from tests.support.idle_connections import idle_connections, is_closed

LIMIT = 16
"""The anonymous connections that a server keeps if it may open four times as many files."""


@pytest.fixture(autouse=True)
def no_handshake_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("curve_storage.rpc.server.HANDSHAKE_TIMEOUT", 3600)


@asynccontextmanager
async def serving(open_files: int, host: str = "127.0.0.1", tls: TlsFiles | None = None) -> AsyncIterator[int]:
    """Provide the port of a server whose only method returns the address of the caller's connection."""

    async def tell_peer(_request: bytes, context: Any) -> bytes:
        return str(context.peer()).encode()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(resource, "getrlimit", lambda _: (open_files, open_files))
        server = create_server()
    methods: Any = {"Peer": grpc.unary_unary_rpc_method_handler(tell_peer)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("test", methods)])
    port = listen(server, f"{host}:0", tls)
    await server.start()
    try:
        yield port
    finally:
        await server.stop(0)


async def peer_of(channel: grpc.aio.Channel) -> Any:
    return await channel.unary_unary("/test/Peer")(b"", timeout=30, wait_for_ready=True)


async def wait_until_closed(connection: socket.socket) -> None:
    """Skip the server's part of the handshake, and wait for the end of the connection."""
    async with asyncio.timeout(30):
        while not await is_closed(connection):
            pass


@pytest.mark.medium
@pytest.mark.parametrize(
    ("host", "source", "hello"),
    [("127.0.0.1", "127.0.0.2", False), ("0.0.0.0", "127.0.0.1", True)],
    ids=["silent from another address", "half a handshake from the same address"],
)
async def test_anonymous_connections_give_way_to_clients(tmp_path: Path, host: str, source: str, hello: bool) -> None:
    tls = write_certificate(tmp_path)
    async with (
        serving(4 * LIMIT, host, tls) as port,
        tcp_channel(f"127.0.0.1:{port}", read_credentials(tls)) as established,
        tcp_channel(f"127.0.0.1:{port}", read_credentials(tls)) as new,
        idle_connections(port, 1, "127.0.0.3") as (slow,),
    ):
        peer = await peer_of(established)
        async with idle_connections(port, 10, source) as oldest:
            for each in oldest:
                each.send(client_hello() if hello else b"")
            async with idle_connections(port, 3 * LIMIT, source):
                for each in oldest:
                    await wait_until_closed(each)
                assert await peer_of(new) != peer and await peer_of(established) == peer
                assert not await is_closed(slow, 0.01)


async def test_authenticated_ipv6_connection_is_kept(tmp_path: Path) -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("the loopback interface has no IPv6 address")
    tls = write_certificate(tmp_path)
    async with serving(4 * LIMIT, "[::1]", tls) as port, tcp_channel(f"[::1]:{port}", read_credentials(tls)) as channel:
        peer = await peer_of(channel)
        async with idle_connections(port, 3 * LIMIT, "::1") as held:
            await wait_until_closed(held[0])
            assert await peer_of(channel) == peer


async def test_connections_beyond_the_limit_are_refused_until_others_end() -> None:
    async with serving(16) as port, tcp_channel(f"127.0.0.1:{port}") as channel:
        async with idle_connections(port, 20) as held:
            await wait_until_closed(held[-1])
        assert await peer_of(channel)
