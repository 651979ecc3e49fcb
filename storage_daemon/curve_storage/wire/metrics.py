"""Prometheus metrics of the data-plane server, read from plain integer counters at scrape time.

Incrementing a Prometheus counter would be too expensive for the per-request path.
"""

from collections.abc import Iterator
from typing import Protocol

from curve_storage.telemetry import metrics, scraped
from curve_storage.telemetry.scraped import Sample, ScrapeCollector
from curve_storage.wire import cleartext
from curve_storage.wire.messages import MessageType

_CONNECTIONS = scraped.gauge("curve_wire_server_connections", "Open data connections")
_CLEARTEXT = scraped.gauge(
    "curve_wire_server_cleartext_connections", "Open TCP data connections that are authenticated, but not encrypted"
)
_INFLIGHT = scraped.gauge("curve_wire_server_inflight", "Data-plane requests in progress")
_INFLIGHT_BYTES = scraped.gauge("curve_wire_server_inflight_bytes", "Payload of the data-plane requests in progress")
_OVERLOADED = scraped.counter("curve_wire_server_overloaded", "Requests refused because too many were in flight")
_VIOLATIONS = scraped.counter("curve_wire_server_violations", "Connections closed for breaking the protocol")
_REQUESTS = scraped.counter("curve_wire_server_requests", "Requests admitted, by message type", ("type",))


class ServerCounters(Protocol):
    """The counters that a data-plane server exposes to the collector."""

    inflight: int
    inflight_bytes: int
    refused: int
    violations: int

    @property
    def connections(self) -> int: ...

    def requests(self) -> dict[int, int]: ...


class WireCollector(ScrapeCollector):
    """Exports the summed counters of all running data-plane servers in this process."""

    def __init__(self) -> None:
        self._servers: list[ServerCounters] = []

    def add(self, server: ServerCounters) -> None:
        """Include a server in the metrics. It stays referenced until `remove` is called."""
        self._servers.append(server)

    def remove(self, server: ServerCounters) -> None:
        if server in self._servers:
            self._servers.remove(server)

    def samples(self) -> Iterator[Sample]:
        servers = list(self._servers)
        yield _CONNECTIONS.sample(sum(server.connections for server in servers))
        yield _CLEARTEXT.sample(cleartext.count_accepted())
        yield _INFLIGHT.sample(sum(server.inflight for server in servers))
        yield _INFLIGHT_BYTES.sample(sum(server.inflight_bytes for server in servers))
        yield _OVERLOADED.sample(sum(server.refused for server in servers))
        yield _VIOLATIONS.sample(sum(server.violations for server in servers))
        totals: dict[int, int] = {}
        for server in servers:
            for kind, count in server.requests().items():
                totals[kind] = totals.get(kind, 0) + count
        for kind, count in sorted(totals.items()):
            yield _REQUESTS.sample(count, _NAMES.get(kind, kind))


_NAMES = {int(kind): kind.name.lower() for kind in MessageType}
collector = WireCollector()
metrics.registry().register(collector)
