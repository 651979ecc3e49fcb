"""Serve a daemon's /metrics, /healthz and /readyz over HTTP, on the event loop and without threads.

Only GET and HEAD are supported, with one request per connection. The endpoint is unauthenticated and shares the event
loop with I/O, so it limits the size, duration and rate of requests.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from http import HTTPStatus

from prometheus_client import CollectorRegistry
from prometheus_client.exposition import generate_latest

from curve_storage.errors import Unavailable
from curve_storage.system.network import join_address, listen_arguments
from curve_storage.telemetry import logs
from curve_storage.telemetry.loop_lag import LoopLagMonitor
from curve_storage.telemetry.scraped import ScrapeCollector

_MAX_REQUEST_BYTES = 16 * 1024
_TIMEOUT = 10.0
_METRICS_CACHE_SECONDS = 1.0
"""How long a rendered metrics page is reused, so that frequent scrapes cannot keep the event loop busy."""
_MIN_RESPONSE_INTERVAL = 0.05
"""The minimum seconds between responses to one client address, after an initial burst of one second's worth."""
_MAX_TRACKED_ADDRESSES = 1000
"""The maximum number of client addresses that the rate limiter tracks."""
_MAX_CONNECTIONS = 1000
_METRICS_TYPE = "text/plain; version=0.0.4; charset=utf-8"
_TEXT_TYPE = "text/plain; charset=utf-8"

Probe = Callable[[], str | None]
Page = Callable[[], Awaitable[tuple[int, str, bytes]]]

log = logs.get("telemetry.http")


class HttpEndpoint:
    """The HTTP server for a daemon's metrics and probes.

    The `health` and `ready` callbacks return None on success. Otherwise they return the reason for the failure, which
    is sent with status 503. The lag of the event loop is measured for as long as the endpoint runs.

    `large` is a collector outside the registry that has too many series to render without serving other work.
    """

    def __init__(
        self,
        host: str,
        port: int,
        registry: CollectorRegistry,
        health: Probe,
        ready: Probe,
        large: ScrapeCollector | None = None,
    ) -> None:
        self._host = host
        self._port = port
        self._registry = registry
        self._large = large
        self._rendering = asyncio.Lock()
        self._server: asyncio.Server | None = None
        self._loop_lag = LoopLagMonitor()
        self._open_connections = 0
        self._slots: dict[str, float] = {}
        """For rate limiting, when each client address was last given a response, least recently seen first.

        The time is in the future if that response is still being delayed.
        """
        self._page = b""
        self._page_rendered_at = float("-inf")
        self._pages: dict[str, Page] = {
            "/metrics": self._metrics,
            "/healthz": lambda: _probe(health),
            "/readyz": lambda: _probe(ready),
        }

    async def start(self) -> int:
        """Start listening and return the bound port. Raise Unavailable if the address cannot be used."""
        try:
            self._server = await asyncio.start_server(
                self._serve, limit=_MAX_REQUEST_BYTES, **listen_arguments(self._host, self._port)
            )
        except OSError as error:
            raise Unavailable(
                f"cannot listen for metrics and health requests: {error.strerror or error}",
                where=join_address(self._host, self._port),
                todo="Choose another `http` address",
            ) from error
        self._loop_lag.start()
        return int(self._server.sockets[0].getsockname()[1])

    async def stop(self) -> None:
        self._loop_lag.stop()
        if self._server is not None:
            self._server.close()
            await self._server.wait_closed()
            self._server = None

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._open_connections >= _MAX_CONNECTIONS:
            writer.transport.abort()
            return
        self._open_connections += 1
        try:
            async with asyncio.timeout(_TIMEOUT):
                if (wait := self._reserve_slot(writer)) > 0:
                    await asyncio.sleep(wait)
                status, kind, body, head_only = await self._handle_request(reader)
                head = (
                    f"HTTP/1.1 {status} {HTTPStatus(status).phrase}\r\nContent-Type: {kind}\r\n"
                    f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
                )
                writer.write(head.encode() + (b"" if head_only else body))
                await writer.drain()
        except (TimeoutError, ConnectionError, asyncio.IncompleteReadError):
            # The client disconnected or was too slow.
            pass
        finally:
            self._open_connections -= 1
            writer.close()

    def _reserve_slot(self, writer: asyncio.StreamWriter) -> float:
        """Apply the per-client rate limit to an HTTP request, and return the seconds to delay its response."""
        address, now = str((writer.get_extra_info("peername") or ("",))[0]), time.monotonic()
        slot = max(self._slots.pop(address, 0.0) + _MIN_RESPONSE_INTERVAL, now - 1)
        self._slots[address] = min(slot, now + _TIMEOUT)
        if len(self._slots) > _MAX_TRACKED_ADDRESSES:
            del self._slots[next(iter(self._slots))]
        return slot - now

    async def _handle_request(self, reader: asyncio.StreamReader) -> tuple[int, str, bytes, bool]:
        """Read one request and return the status, content type, body, and whether to omit the body."""
        try:
            request = await reader.readuntil(b"\r\n\r\n")
        except asyncio.LimitOverrunError:
            return 431, _TEXT_TYPE, b"request too large\n", False
        parts = request.split(b"\r\n", 1)[0].split()
        if len(parts) != 3 or not parts[2].startswith(b"HTTP/1."):
            return 400, _TEXT_TYPE, b"not an HTTP/1 request\n", False
        method, target = parts[0], parts[1].decode("latin-1").split("?", 1)[0]
        if method not in (b"GET", b"HEAD"):
            return 405, _TEXT_TYPE, b"only GET\n", False
        page = self._pages.get(target)
        if page is None:
            text = "not found; available paths: " + ", ".join(self._pages) + "\n"
            return 404, _TEXT_TYPE, text.encode(), method == b"HEAD"
        try:
            status, kind, body = await page()
        except Exception as error:
            log.exception("HTTP handler failed; responding with status 500", path=target)
            status, kind, body = 500, _TEXT_TYPE, f"{type(error).__name__}: {error}\n".encode()
        return status, kind, body, method == b"HEAD"

    async def _metrics(self) -> tuple[int, str, bytes]:
        async with self._rendering:
            if time.monotonic() - self._page_rendered_at >= _METRICS_CACHE_SECONDS:
                large = await self._large.render() if self._large is not None else b""
                self._page = generate_latest(self._registry) + large
                self._page_rendered_at = time.monotonic()
        return 200, _METRICS_TYPE, self._page


async def _probe(probe: Probe) -> tuple[int, str, bytes]:
    reason = probe()
    if reason is None:
        return 200, _TEXT_TYPE, b"ok\n"
    return 503, _TEXT_TYPE, f"{reason}\n".encode()
