"""Test that no client of a listener can keep another out, on both event loops that the daemons use."""

import asyncio
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import uvloop

from curve_storage.system.listener import Listener, open_streams
from tests.support.idle_connections import idle_connections, is_closed

LIMIT = 8
pytestmark = pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])


class Echo:
    """Returns each line, which is also the client's name."""

    def __init__(self) -> None:
        self.listener = Listener(self._serve, LIMIT)
        self.port = self.listener.start("127.0.0.1", 0)

    async def _serve(self, accepted: socket.socket, _address: str) -> None:
        async with open_streams(accepted, 100) as (reader, writer):
            while line := await reader.readline():
                self.listener.assign(writer.transport, line.decode())
                writer.write(line)


def count_sockets() -> int:
    return sum(each.is_socket() for each in Path("/proc/self/fd").iterdir())


async def is_served(connection: socket.socket) -> bool:
    connection.send(b"user\n")
    return await asyncio.get_running_loop().sock_recv(connection, 100) == b"user\n"


def test_client_with_the_most_connections_loses_its_oldest(run: Callable[..., Any]) -> None:
    async def check() -> None:
        echo = Echo()
        async with idle_connections(echo.port, 1, "127.0.0.3") as (early,), idle_connections(echo.port, 50) as held:
            assert all([await is_closed(each) for each in held[: 1 - LIMIT]])
            assert await is_served(early) and await is_served(held[-1])
        await echo.listener.stop()

    run(check())


def test_authenticated_client_is_not_evicted_for_others_at_its_address(run: Callable[..., Any]) -> None:
    async def check() -> None:
        echo = Echo()
        async with idle_connections(echo.port, 1) as (user,):
            assert await is_served(user)
            async with idle_connections(echo.port, 50) as held:
                assert await is_closed(held[0]) and await is_served(user)
        await echo.listener.stop()

    run(check())


def test_no_descriptor_is_left_if_connections_are_evicted_before_they_are_served(run: Callable[..., Any]) -> None:
    async def check() -> None:
        before = count_sockets()
        echo = Echo()
        held = [socket.create_connection(("127.0.0.1", echo.port)) for _ in range(50)]
        for each in held:
            each.setblocking(False)
        assert await is_served(held[-1])
        await echo.listener.stop()
        for each in held:
            assert await is_closed(each)
            each.close()
        assert count_sockets() <= before

    run(check())


def test_client_cannot_fill_the_buffer_of_a_server_that_has_stopped_reading(run: Callable[..., Any]) -> None:
    async def wait(accepted: socket.socket, _address: str) -> None:
        async with open_streams(accepted, 100):
            await asyncio.Event().wait()

    async def check() -> None:
        listener = Listener(wait)
        async with idle_connections(listener.start("127.0.0.1", 0), 2) as (small, large):
            small.send(bytes(200))
            large.send(bytes(201))
            assert await is_closed(large) and not await is_closed(small, 0.01)
        await listener.stop()

    run(check())
