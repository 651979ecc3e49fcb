"""Test that a node cannot fill the memory of the plugin or the dashboard, or send a scrape to another server."""

import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
from aiohttp import web

from curve_kubectl import processes
from curve_kubectl.proxy import ProxyConnection
from curve_storage.diagnosis.collect import collect_state
from curve_storage.diagnosis.samples import Target
from curve_storage.errors import DeadlineExceeded, ResourceExhausted, Unavailable
from curve_storage.units import MiB

Handler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]


@asynccontextmanager
async def serve(handler: Handler, socket: Path | None = None) -> AsyncIterator[str]:
    """Serve HTTP on a Unix socket, or else on a loopback port, and yield the address."""
    runner = web.ServerRunner(web.Server(handler), shutdown_timeout=0.1)
    await runner.setup()
    try:
        await (web.UnixSite(runner, socket) if socket else web.TCPSite(runner, "127.0.0.1", 0)).start()
        yield str(socket) if socket else f"127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


async def send_without_end(request: web.BaseRequest) -> web.StreamResponse:
    response = web.StreamResponse()
    await response.prepare(request)
    with suppress(ConnectionError):
        while True:
            await response.write(b"x" * MiB)
    return response


async def forward_without_end(request: web.BaseRequest) -> web.StreamResponse:
    socket = web.WebSocketResponse(protocols=["v4.channel.k8s.io"])
    await socket.prepare(request)
    with suppress(ConnectionError):
        for _ in range(100):
            await socket.send_bytes(bytes(MiB))
    return socket


@pytest.fixture
def execute(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., str]:
    """Return a function that calls `processes.execute` with a Python program in the place of kubectl."""
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")

    def run(program: str, stdin: str = "", timeout: float = 30) -> str:
        kubectl = tmp_path / "kubectl"
        kubectl.write_text(f"#!{sys.executable} -IS\nimport os, sys, time\n{program}\n")
        kubectl.chmod(0o755)
        return processes.execute([], processes.Container("pod", "container", "namespace"), ["true"], stdin, timeout)

    return run


@pytest.mark.parametrize("descriptor", [1, 2])
def test_command_that_prints_without_end_is_stopped(execute: Callable[..., str], descriptor: int) -> None:
    with pytest.raises(ResourceExhausted, match="its output exceeds 64 MiB"):
        execute(f"while True: os.write({descriptor}, bytes(2**20))")


def test_command_can_print_while_it_reads(execute: Callable[..., str]) -> None:
    text = "line\n" * 100_000
    assert execute("for line in sys.stdin: sys.stdout.write(line)", text) == text
    assert execute("print('ignored the input')", text) == "ignored the input\n"


@pytest.mark.parametrize("program", ["time.sleep(60)", "os.close(1); os.close(2); time.sleep(60)"])
def test_command_that_hangs_is_stopped(execute: Callable[..., str], program: str) -> None:
    with pytest.raises(DeadlineExceeded):
        execute(program, timeout=0.3)


async def test_endless_log_is_cut(tmp_path_factory: pytest.TempPathFactory) -> None:
    socket = tmp_path_factory.mktemp("proxy") / "api"
    async with serve(send_without_end, socket) as address, ProxyConnection(address) as connection:
        log = await connection.read_log("namespace", "pod", "container", previous=False, lines=10)
    assert len(log) < 20 * MiB
    assert log.endswith("too long to read]\n")


async def test_plugin_refuses_endless_metrics(tmp_path_factory: pytest.TempPathFactory) -> None:
    socket = tmp_path_factory.mktemp("proxy") / "api"
    async with serve(forward_without_end, socket) as address, ProxyConnection(address) as connection:
        with pytest.raises(Unavailable, match="its metrics exceed 64 MiB"):
            await connection.scrape("namespace", "pod", 9100)


async def scrape_error(address: str) -> str:
    state = await collect_state(None, None, [Target(name="daemon", component="chunkserver", address=address)])
    (scrape,) = state.scrapes
    return scrape.error


async def test_dashboard_refuses_endless_metrics() -> None:
    async with serve(send_without_end) as address:
        assert "its metrics exceed 64 MiB" in await scrape_error(address)


async def test_dashboard_does_not_follow_a_redirect() -> None:
    requested = []

    async def redirect(request: web.BaseRequest) -> web.StreamResponse:
        requested.append(request.path)
        return web.Response(status=302, headers={"Location": "/elsewhere"})

    async with serve(redirect) as address:
        assert "302" in await scrape_error(address)
    assert requested == ["/metrics"]
