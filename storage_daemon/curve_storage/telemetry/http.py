"""Serve a daemon's /metrics, /healthz, /readyz and /credentials over HTTP, on the event loop and without threads.

Only GET and HEAD are supported, with one request per connection. The endpoint is unauthenticated and shares the event
loop with I/O, so it limits the size, duration and rate of requests. No limit applies to a probe because of what other
clients do, since failed probes make Kubernetes restart the daemon.
"""

import asyncio
import socket
import time
from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from typing import NamedTuple

import msgspec
from prometheus_client import CollectorRegistry
from prometheus_client.exposition import generate_latest

from curve_storage.errors import Unavailable
from curve_storage.system.listener import Listener, open_streams
from curve_storage.system.network import join_address
from curve_storage.telemetry import logs
from curve_storage.telemetry.credentials import PATH as CREDENTIALS_PATH
from curve_storage.telemetry.credentials import CredentialFiles
from curve_storage.telemetry.loop_lag import LoopLagMonitor
from curve_storage.telemetry.loops import check_liveness
from curve_storage.telemetry.scraped import ScrapeCollector

_MAX_REQUEST_BYTES = 16 * 1024
_TIMEOUT = 10.0
_METRICS_CACHE_SECONDS = 1.0
"""How long a rendered metrics page is reused, so that frequent scrapes cannot keep the event loop busy."""
_MIN_RESPONSE_INTERVAL = 0.05
"""The minimum seconds between metrics pages for one client address, after an initial burst of one second's worth."""
_MAX_TRACKED_ADDRESSES = 1000
"""The maximum number of client addresses that the rate limiter tracks."""
_WRITE_BYTES = 64 * 1024
"""A page is sent in parts of this size, so that clients that do not read cannot each hold a copy of it."""
METRICS_TYPE = "text/plain; version=0.0.4; charset=utf-8"
JSON_TYPE = "application/json"
_TEXT_TYPE = "text/plain; charset=utf-8"

Probe = Callable[[], str | None]


class Response(NamedTuple):
    """The answer to an HTTP request."""

    status: int
    body: bytes
    content_type: str = _TEXT_TYPE


Page = Callable[[], Awaitable[Response]]

log = logs.get("telemetry.http")


class HttpServer:
    """An HTTP server for a fixed set of `pages`, by path."""

    def __init__(self, host: str, port: int, pages: Mapping[str, Page]) -> None:
        self._host = host
        self._port = port
        self._pages = pages
        self._listener = Listener(self._serve)
        self._slots: dict[str, float] = {}
        """For rate limiting, when each client address was last given a response, least recently seen first.

        The time is in the future if that response is still being delayed.
        """

    async def start(self) -> int:
        """Start listening and return the bound port. Raise Unavailable if the address cannot be used."""
        try:
            port = self._listener.start(self._host, self._port)
        except OSError as error:
            raise Unavailable(
                f"cannot listen for metrics and health requests: {error.strerror or error}",
                where=join_address(self._host, self._port),
                todo="Choose another `http` address",
            ) from error
        return port

    async def stop(self) -> None:
        await self._listener.stop()

    async def _serve(self, accepted: socket.socket, address: str) -> None:
        async with asyncio.timeout(_TIMEOUT), open_streams(accepted, _MAX_REQUEST_BYTES) as (reader, writer):
            response, head_only = await self._handle_request(reader, address)
            head = (
                f"HTTP/1.1 {response.status} {HTTPStatus(response.status).phrase}\r\n"
                f"Content-Type: {response.content_type}\r\n"
                f"Content-Length: {len(response.body)}\r\nConnection: close\r\n\r\n"
            ).encode()
            sent = b"" if head_only else response.body
            # The head goes out with the first part of the body, so there is one write even if the body is empty.
            for offset in range(0, len(sent) or 1, _WRITE_BYTES):
                if writer.is_closing():
                    return
                writer.write((b"" if offset else head) + sent[offset : offset + _WRITE_BYTES])
                await writer.drain()
            writer.close()
            await writer.wait_closed()

    def _reserve_slot(self, address: str) -> float:
        """Apply the per-client rate limit to an HTTP request, and return the seconds to delay its response."""
        now = time.monotonic()
        # Each response takes the time slot after the previous one of its client. Slots may lie up to one second in the
        # past, which allows the burst. The stored slot is limited, because a request that waits longer times out
        # anyway, and a flood must not lock the address out for long after it has ended.
        slot = max(self._slots.pop(address, 0.0) + _MIN_RESPONSE_INTERVAL, now - 1)
        self._slots[address] = min(slot, now + _TIMEOUT)
        if len(self._slots) > _MAX_TRACKED_ADDRESSES:
            del self._slots[next(iter(self._slots))]
        return slot - now

    async def _handle_request(self, reader: asyncio.StreamReader, address: str) -> tuple[Response, bool]:
        """Read one request and return the response, and whether to omit its body."""
        try:
            request = await reader.readuntil(b"\r\n\r\n")
        except asyncio.LimitOverrunError:
            return Response(431, b"request too large\n"), False
        parts = request.split(b"\r\n", 1)[0].split()
        if len(parts) != 3 or not parts[2].startswith(b"HTTP/1."):
            return Response(400, b"not an HTTP/1 request\n"), False
        method = parts[0]
        target = parts[1].decode("latin-1").split("?", 1)[0]
        if method not in (b"GET", b"HEAD"):
            return Response(405, b"only GET\n"), False
        page = self._pages.get(target)
        if page is None:
            text = "not found; available paths: " + ", ".join(self._pages) + "\n"
            return Response(404, text.encode()), method == b"HEAD"
        if target in ("/metrics", CREDENTIALS_PATH) and (wait := self._reserve_slot(address)) > 0:
            await asyncio.sleep(wait)
        try:
            response = await page()
        except Exception as error:
            log.exception("HTTP handler failed; responding with status 500", path=target)
            response = Response(500, f"{type(error).__name__}: {error}\n".encode())
        return response, method == b"HEAD"


class HttpEndpoint(HttpServer):
    """The HTTP server for a daemon's metrics and probes.

    The `health` and `ready` callbacks return None on success. Otherwise they return the reason for the failure, which
    is sent with status 503. /healthz also reports the background loops that hang on the same event loop. The lag
    of the event loop is measured for as long as the endpoint runs.

    `large` is a collector outside the registry that has too many series to render without serving other work.
    /credentials reports which certificates and token keys (`credentials`) are in use, so that the operator can follow
    their replacement.
    """

    def __init__(
        self,
        host: str,
        port: int,
        registry: CollectorRegistry,
        health: Probe,
        ready: Probe,
        large: ScrapeCollector | None = None,
        *,
        credentials: CredentialFiles | None = None,
    ) -> None:
        self._registry = registry
        self._large = large
        self._rendering = asyncio.Lock()
        self._loop_lag = LoopLagMonitor()
        self._page = b""
        self._page_rendered_at = float("-inf")
        pages: dict[str, Page] = {
            "/metrics": self._metrics,
            "/healthz": lambda: _liveness(health),
            "/readyz": lambda: _probe(ready),
        }
        if credentials is not None:
            pages[CREDENTIALS_PATH] = lambda: _credentials(credentials)
        super().__init__(host, port, pages)

    async def start(self) -> int:
        port = await super().start()
        self._loop_lag.start()
        return port

    async def stop(self) -> None:
        self._loop_lag.stop()
        await super().stop()

    async def _metrics(self) -> Response:
        async with self._rendering:
            if time.monotonic() - self._page_rendered_at >= _METRICS_CACHE_SECONDS:
                large = await self._large.render() if self._large is not None else b""
                self._page = generate_latest(self._registry) + large
                self._page_rendered_at = time.monotonic()
        return Response(200, self._page, METRICS_TYPE)


async def _credentials(files: CredentialFiles) -> Response:
    return Response(200, msgspec.json.encode(files.report()), JSON_TYPE)


async def _liveness(health: Probe) -> Response:
    liveness = check_liveness(health())
    return Response(200 if liveness.is_alive else 503, liveness.text.encode())


async def _probe(probe: Probe) -> Response:
    reason = probe()
    if reason is None:
        return Response(200, b"ok\n")
    return Response(503, f"{reason}\n".encode())
