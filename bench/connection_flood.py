"""Measure what a flood of anonymous connections to a gRPC port does to the clients and the probes of that process.

The server is the one that the MDS uses, with mutual TLS and a method that does nothing. The flood comes from another
process and another loopback address, and replaces every connection that the server closes.
"""

import argparse
import asyncio
import multiprocessing
import os
import resource
import selectors
import socket
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import grpc
import uvloop

from curve_storage.rpc.channel import read_credentials, tcp_channel
from curve_storage.rpc.server import create_server, listen
from curve_storage.startup.config import TlsFiles
from curve_storage.startup.programs import raise_open_file_limit
from curve_storage.telemetry import logs, metrics
from curve_storage.telemetry.http import HttpEndpoint
from testkit.tls_handshake import client_hello, write_certificate

TIMEOUT_SECONDS = 5.0


def serve(tls: TlsFiles, open_files: int, ports: Connection) -> None:
    async def echo(request: bytes, _context: object) -> bytes:
        return request

    async def run() -> None:
        server = create_server()
        methods: Any = {"Echo": grpc.unary_unary_rpc_method_handler(echo)}
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("bench", methods)])
        port = listen(server, "127.0.0.1:0", tls)
        await server.start()
        endpoint = HttpEndpoint("127.0.0.1", 0, metrics.registry(), lambda: None, lambda: None)
        ports.send((port, await endpoint.start()))
        await asyncio.Event().wait()

    logs.configure("warning", "bench", "server")
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files, open_files))
    uvloop.run(run())


def flood(port: int, options: argparse.Namespace, opened: Any) -> None:
    raise_open_file_limit()
    first = client_hello() if options.hello else b""
    held = selectors.DefaultSelector()
    started = time.monotonic()
    while True:
        is_due = len(held.get_map()) < options.connections and opened.value < options.rate * (
            time.monotonic() - started
        )
        if is_due:
            with suppress(OSError):
                connection = socket.socket()
                connection.setsockopt(socket.IPPROTO_IP, socket.IP_BIND_ADDRESS_NO_PORT, 1)
                connection.bind(("127.0.0.2", 0))
                connection.connect(("127.0.0.1", port))
                connection.send(first)
                held.register(connection, selectors.EVENT_READ, connection)
                opened.value += 1
        for key, _ in held.select(0 if is_due else 0.01):
            with suppress(OSError):
                if key.data.recv(65536):
                    continue
            held.unregister(key.data)
            key.data.close()


def cpu_seconds(pid: int | None) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


async def measure(tls: TlsFiles, port: int, http_port: int, seconds: float, start_flood: Callable[[], None]) -> None:
    address = f"127.0.0.1:{port}"
    credentials = read_credentials(tls)

    async def call_on_new_connection() -> None:
        async with tcp_channel(address, credentials) as channel:
            echo: Any = channel.unary_unary("/bench/Echo")
            await echo(b"")

    async def probe() -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", http_port)
        writer.write(b"GET /healthz HTTP/1.1\r\n\r\n")
        await reader.readuntil(b" 200 ")
        writer.close()

    async def repeat(name: str, attempt: Callable[[], Awaitable[object]]) -> None:
        durations = []
        failures = 0
        deadline = time.monotonic() + seconds
        while (started := time.monotonic()) < deadline:
            try:
                await asyncio.wait_for(attempt(), TIMEOUT_SECONDS)
            except OSError, EOFError, grpc.RpcError:
                failures += 1
            durations.append(time.monotonic() - started)
            await asyncio.sleep(0.2)
        print(f"{name}: {failures} of {len(durations)} failed, and the slowest took {max(durations):.2f} s")

    async with tcp_channel(address, credentials) as established:
        call: Any = established.unary_unary("/bench/Echo")
        await call(b"")
        await asyncio.to_thread(start_flood)
        await asyncio.gather(
            repeat("Calls on an established connection", lambda: call(b"")),
            repeat("Calls on new connections", call_on_new_connection),
            repeat("Probes", probe),
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=15)
    parser.add_argument("--rate", type=float, default=1000, help="new connections per second, at most")
    parser.add_argument("--connections", type=int, default=10_000, help="connections that the flood holds, at most")
    parser.add_argument("--open-files", type=int, default=4096, help="the server's limit of open files")
    parser.add_argument("--hello", action="store_true", help="begin a TLS handshake instead of sending nothing")
    options = parser.parse_args()
    processes = multiprocessing.get_context("spawn")
    (ports, sender), opened = processes.Pipe(), processes.RawValue("q", 0)
    with tempfile.TemporaryDirectory() as directory:
        tls = write_certificate(Path(directory))
        server = processes.Process(target=serve, args=(tls, options.open_files, sender), daemon=True)
        server.start()
        port, http_port = ports.recv()
        before = cpu_seconds(server.pid)
        attacker = processes.Process(target=flood, args=(port, options, opened), daemon=True)

        def start_flood() -> None:
            attacker.start()
            while attacker.is_alive() and not opened.value:
                time.sleep(0.05)

        asyncio.run(measure(tls, port, http_port, options.seconds, start_flood))
        cost = (cpu_seconds(server.pid) - before) / max(1, opened.value)
        peak = Path(f"/proc/{server.pid}/status").read_text().partition("VmHWM:")[2].split()[0]
        print(f"The flood opened {opened.value} connections, each of which took {1000 * cost:.2f} ms of CPU time")
        print(f"The server's peak memory was {int(peak) // 1024} MiB")


if __name__ == "__main__":
    main()
