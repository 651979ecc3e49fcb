"""Change the TLS mode of a running cluster in both directions under a verified workload."""

import asyncio

import aiohttp
import msgspec
import pytest

from curve_storage.playground import Playground, PlaygroundOptions
from curve_storage.startup.tls_mode import TlsMode
from curve_storage.telemetry.credentials import PATH, CredentialReport
from curve_storage.units import GiB
from curve_storage.wire.node_sockets import socket_path
from tests.integration.playground.test_faults import STALL_TIMEOUT, UP_TIMEOUT, loaded

pytestmark = [pytest.mark.etcd, pytest.mark.slow, pytest.mark.timeout(400)]
OPTIONS = PlaygroundOptions(disk_size=5 * GiB, sparse=True, volumehost=False, tls=TlsMode.ENCRYPT)


async def await_mode(playground: Playground, mode: TlsMode) -> list[int]:
    """Wait until all chunkservers report a mode, and return how many unencrypted connections each has."""
    urls = [f"http://{playground.layout().address(f'chunkserver{n}.http')}{PATH}" for n in (1, 2, 3)]
    async with asyncio.timeout(STALL_TIMEOUT), aiohttp.ClientSession() as session:
        while True:
            bodies = [await (await session.get(url)).read() for url in urls]
            reports = [msgspec.json.decode(body, type=CredentialReport) for body in bodies]
            if all(report.tls_mode == mode for report in reports):
                return [report.cleartext_connections for report in reports]
            await asyncio.sleep(0.5)


async def test_io_continues_while_the_mode_changes_in_both_directions(playground: Playground) -> None:
    async with loaded(playground, "/tls-mode") as (_cluster, _volume, checker):
        assert await await_mode(playground, TlsMode.ENCRYPT) == [0, 0, 0]
        layout = playground.layout()
        # Only one chunkserver is on the clients' node.
        assert list(layout.sockets.iterdir()) == [socket_path(layout.sockets, layout.address("chunkserver3.data"))]
        await playground.up(PlaygroundOptions(tls=TlsMode.AUTHENTICATE_ONLY), timeout=UP_TIMEOUT)
        # Each has a connection from both of its peers.
        assert min(await await_mode(playground, TlsMode.AUTHENTICATE_ONLY)) >= 2
        await checker.progress(300, STALL_TIMEOUT)
        await playground.up(PlaygroundOptions(tls=TlsMode.ENCRYPT), timeout=UP_TIMEOUT)
        assert await await_mode(playground, TlsMode.ENCRYPT) == [0, 0, 0]
        print(f"longest stall {checker.stalls.gap:.2f} s, slowest request {checker.stalls.slowest:.2f} s")
