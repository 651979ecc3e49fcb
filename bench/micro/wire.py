"""Measure the request rate and CPU cost of the data-plane protocol, in both TLS modes and without TLS.

    python -m bench.micro.wire [--seconds 0.5] [--rounds 3] [--requests MiB] [--json FILE]

The client and the server are two processes that communicate over loopback TCP. An echo server moves the same bytes on
the same event loop without framing, checks or a future per request, so its difference to `plain` is the protocol's own
cost. `cleartext` has the TLS mode AuthenticateOnly, and `TLS` has the mode Encrypt. `loop TLS` is the protocol on the
event loop's own TLS layer, which shows what `wire.tls_transport` saves.
"""

import argparse
import asyncio
import multiprocessing
import os
import resource
import socket
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any
from unittest.mock import patch

import uvloop

from bench.harness import output
from curve_storage.playground.certificate import issue_certificate
from curve_storage.startup.config import TlsFiles
from curve_storage.startup.tls_mode import TlsMode, write_mode
from curve_storage.system.buffers import BufferPool
from curve_storage.units import KiB, MiB
from curve_storage.wire import tls_transport
from curve_storage.wire.channel import ChannelPool
from curve_storage.wire.messages import MessageType
from curve_storage.wire.server import Request, Server
from curve_storage.wire.tls import SERVER_NAME, TlsContexts

META = bytes(64)
VARIANTS = ("echo", "plain", "cleartext", "TLS", "loop TLS")
# Each job is (name, message type, request payload bytes, reply payload bytes, requests in flight).
JOBS = (
    ("ping 64 B", MessageType.CHUNK_INFO, 0, 0, 1),
    ("ping 64 B", MessageType.CHUNK_INFO, 0, 0, 64),
    ("write 4 KiB", MessageType.CHUNK_WRITE, 4 * KiB, 0, 1),
    ("write 4 KiB", MessageType.CHUNK_WRITE, 4 * KiB, 0, 64),
    ("read 4 KiB", MessageType.CHUNK_READ, 0, 4 * KiB, 64),
    ("read 128 KiB", MessageType.CHUNK_READ, 0, 128 * KiB, 1),
    ("write 1 MiB", MessageType.CHUNK_WRITE, MiB, 0, 1),
    ("write 1 MiB", MessageType.CHUNK_WRITE, MiB, 0, 8),
    ("read 1 MiB", MessageType.CHUNK_READ, 0, MiB, 8),
)


def cpu() -> float:
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return usage.ru_utime + usage.ru_stime


class Echo(asyncio.BufferedProtocol):
    """A server that writes `reply` bytes for every `request` bytes that it reads."""

    def __init__(self, request: int, reply: int) -> None:
        self._buffer = bytearray(256 * KiB)
        self._request = request
        self._reply = bytes(reply)
        self._got = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport: Any = transport
        transport.set_write_buffer_limits(high=64 * MiB)  # type: ignore[attr-defined]

    def get_buffer(self, sizehint: int) -> bytearray:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self._got += nbytes
        whole, self._got = divmod(self._got, self._request)
        if whole:
            self._transport.writelines([self._reply] * whole)


class EchoClient(Echo):
    """An echo client that keeps `depth` requests in flight."""

    def __init__(self, request: int, reply: int, depth: int) -> None:
        super().__init__(reply, request)
        self._depth = depth
        self.done = 0
        self.running = True

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._transport.writelines([self._reply] * self._depth)

    def buffer_updated(self, nbytes: int) -> None:
        self._got += nbytes
        whole, self._got = divmod(self._got, self._request)
        self.done += whole
        if whole and self.running:
            self._transport.writelines([self._reply] * whole)


def payload(size: int) -> memoryview:
    """Return random data in a pooled buffer, as the daemons send it. Transports treat `bytes` more favorably."""
    data = BufferPool().take(size)
    data[:] = os.urandom(size)
    return data


async def connect_on_loop(protocol: asyncio.BaseProtocol, host: str, port: int, contexts: TlsContexts) -> None:
    loop = asyncio.get_running_loop()
    await loop.create_connection(lambda: protocol, host, port, ssl=contexts.current(), server_hostname=SERVER_NAME)


async def accept_on_loop(
    factory: Callable[[], asyncio.BaseProtocol], contexts: TlsContexts, accepted: socket.socket, _address: str
) -> None:
    await asyncio.get_running_loop().connect_accepted_socket(factory, accepted, ssl=contexts.current())


async def serve_wire(pipe: Connection, tls: TlsFiles | None) -> None:
    server = Server(verifier=None, tls=tls)
    data = payload(MiB)

    def read(request: Request) -> None:
        request.reply(b"", data[: int.from_bytes(request.meta[:4], "little")])

    server.handle(MessageType.CHUNK_WRITE, lambda request: request.reply(), scope="any")
    server.handle(MessageType.CHUNK_INFO, lambda request: request.reply(request.meta), scope="any")
    server.handle(MessageType.CHUNK_READ, read, scope="any")
    pipe.send(await server.start("127.0.0.1", 0))
    await serve_cpu_queries(pipe)
    await server.stop()


async def serve_echo(pipe: Connection, request: int, reply: int) -> None:
    loop = asyncio.get_running_loop()
    server = await loop.create_server(lambda: Echo(request, reply), "127.0.0.1", 0)
    pipe.send(server.sockets[0].getsockname()[1])
    await serve_cpu_queries(pipe)
    server.close()


async def serve_cpu_queries(pipe: Connection) -> None:
    """Reply to each message on the pipe with this process's CPU seconds, until "stop" arrives."""
    loop = asyncio.get_running_loop()
    while await loop.run_in_executor(None, pipe.recv) != "stop":
        pipe.send(cpu())


def in_process(main: Callable[..., Awaitable[None]], *arguments: Any) -> tuple[Any, Connection, int]:
    ours, theirs = multiprocessing.Pipe()
    process = multiprocessing.Process(target=lambda: uvloop.run(main(theirs, *arguments)), daemon=True)  # type: ignore[arg-type]
    process.start()
    return process, ours, ours.recv()


def query_cpu_seconds(pipe: Connection) -> float:
    pipe.send("cpu")
    seconds: float = pipe.recv()
    return seconds


async def measure_wire(
    pipe: Connection, port: int, job: tuple[Any, ...], seconds: float, tls: TlsFiles | None
) -> dict[str, float]:
    _name, kind, size, reply, depth = job
    pool = ChannelPool(token=None, client="bench", tls=tls)
    channel = pool.channel(f"127.0.0.1:{port}")
    meta = reply.to_bytes(4, "little") + META[4:]
    data = payload(size)
    await channel.call(MessageType.PING, b"", timeout=10)
    count = 0
    end = time.perf_counter() + seconds

    async def worker() -> None:
        nonlocal count
        while time.perf_counter() < end:
            await channel.call(kind, meta, data, timeout=10)
            count += 1

    server_before = query_cpu_seconds(pipe)
    before = cpu()
    started = time.perf_counter()
    await asyncio.gather(*[worker() for _ in range(depth)])
    elapsed = time.perf_counter() - started
    client = cpu() - before
    server = query_cpu_seconds(pipe) - server_before
    await pool.close()
    return figures(count, elapsed, client, server)


async def measure_echo(pipe: Connection, port: int, job: tuple[Any, ...], seconds: float) -> dict[str, float]:
    _name, _kind, size, reply, depth = job
    loop = asyncio.get_running_loop()
    server_before = query_cpu_seconds(pipe)
    before = cpu()
    started = time.perf_counter()
    protocol = EchoClient(*sizes(size, reply), depth)
    transport, _ = await loop.create_connection(lambda: protocol, "127.0.0.1", port)
    await asyncio.sleep(seconds)
    protocol.running = False
    elapsed = time.perf_counter() - started
    client = cpu() - before
    server = query_cpu_seconds(pipe) - server_before
    transport.abort()
    return figures(protocol.done, elapsed, client, server)


def sizes(size: int, reply: int) -> tuple[int, int]:
    return 28 + len(META) + size, 28 + reply


def figures(count: int, elapsed: float, client: float, server: float) -> dict[str, float]:
    return {"per_second": count / elapsed, "client_us": client / count * 1e6, "server_us": server / count * 1e6}


def measure(variant: str, job: tuple[Any, ...], seconds: float, certificate: TlsFiles) -> dict[str, float]:
    _name, _kind, size, reply, _depth = job
    tls = None if variant in ("echo", "plain") else certificate
    write_mode(certificate, TlsMode.AUTHENTICATE_ONLY if variant == "cleartext" else TlsMode.ENCRYPT)
    on_loop = patch.multiple(tls_transport, connect=connect_on_loop, accept=accept_on_loop)
    with on_loop if variant == "loop TLS" else nullcontext():
        if variant == "echo":
            process, pipe, port = in_process(serve_echo, *sizes(size, reply))
            found = uvloop.run(measure_echo(pipe, port, job, seconds))
        else:
            process, pipe, port = in_process(serve_wire, tls)
            found = uvloop.run(measure_wire(pipe, port, job, seconds, tls))
    pipe.send("stop")
    process.join()
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=0.5, help="per measurement")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--requests", default="", help="run only the requests whose name contains this text")
    parser.add_argument("--json", type=Path, help="write the figures to this file as well")
    options = parser.parse_args()
    multiprocessing.set_start_method("fork")
    results = []
    titles = [f"{variant}: {unit}" for unit in ("1/s", "CPU µs") for variant in VARIANTS]
    table = output.columns(["REQUEST", "DEPTH", *titles], left=("REQUEST",))
    with tempfile.TemporaryDirectory() as directory:
        certificate = issue_certificate(Path(directory))
        for job in (job for job in JOBS if options.requests in job[0]):
            rounds = [
                [measure(variant, job, options.seconds, certificate) for variant in VARIANTS]
                for _ in range(options.rounds)
            ]
            medians = [
                {key: statistics.median(each[key] for each in found) for key in found[0]}
                for found in zip(*rounds, strict=True)
            ]
            rates = (f"{each['per_second']:,.0f}" for each in medians)
            costs = (f"{each['client_us'] + each['server_us']:,.1f}" for each in medians)
            table.add_row(job[0], str(job[-1]), *rates, *costs)
            results.append({"request": job[0], "depth": job[-1], **dict(zip(VARIANTS, medians, strict=True))})
    output.console(200).print(table, "The CPU time is that of the client and the server together, for one request.")
    if options.json:
        output.write(options.json, results)


if __name__ == "__main__":
    main()
