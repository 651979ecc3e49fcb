"""Answer probes and scrapes for a whole disk, by combining the pages of its processes.

Each process has its own HTTP endpoint on a loopback port. If one does not answer, every page fails: a sum without it
would look like a reset of the counters.
"""

import asyncio
import statistics
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import closing

import msgspec
from prometheus_client.core import Metric
from prometheus_client.exposition import generate_latest
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.registry import Collector

from curve_storage.telemetry import credentials
from curve_storage.telemetry.credentials import CredentialReport
from curve_storage.telemetry.http import JSON_TYPE, METRICS_TYPE, HttpServer, Response

LOOPBACK = "127.0.0.1"
_TIMEOUT_SECONDS = 4.0
"""How long a process may take to answer. A probe of Kubernetes waits for 5 seconds."""
_REUSE_SECONDS = 0.25
"""How long a page is reused. The endpoint is unauthenticated, and a flood must not reach the processes."""
_NOT_ADDED = ("_info", "_seconds", "_read_only", "_stalled", "_blocking_group")
"""The name suffixes of the gauges that are combined by taking the maximum over the processes, instead of the sum."""


class DiskEndpoint(HttpServer):
    """The HTTP server of a disk whose processes have their own endpoints on the loopback `process_ports`."""

    def __init__(self, host: str, port: int, process_ports: Sequence[int]) -> None:
        combiners = {
            "/metrics": combine_metrics,
            "/healthz": _combine_probes,
            "/readyz": _combine_probes,
            credentials.PATH: combine_credentials,
        }
        pages = {path: _CombinedPage(path, process_ports, combine).get for path, combine in combiners.items()}
        super().__init__(host, port, pages)


class _CombinedPage:
    """One page of the disk. `combine` builds it from the bodies that the processes have returned with status 200."""

    def __init__(self, path: str, ports: Sequence[int], combine: Callable[[Sequence[bytes]], Response]) -> None:
        self._path = path
        self._ports = ports
        self._combine = combine
        self._fetching = asyncio.Lock()
        self._response = Response(503, b"")
        self._fetched_at = float("-inf")

    async def get(self) -> Response:
        async with self._fetching:
            if time.monotonic() - self._fetched_at >= _REUSE_SECONDS:
                self._response = await self._fetch_all()
                self._fetched_at = time.monotonic()
        return self._response

    async def _fetch_all(self) -> Response:
        responses = await asyncio.gather(*(_fetch(port, self._path) for port in self._ports))
        for number, response in enumerate(responses, start=1):
            if response.status != 200:
                return Response(503, b"process %d: %b" % (number, response.body))
        return self._combine([response.body for response in responses])


async def _fetch(port: int, path: str) -> Response:
    try:
        async with asyncio.timeout(_TIMEOUT_SECONDS):
            reader, writer = await asyncio.open_connection(LOOPBACK, port)
            with closing(writer):
                writer.write(f"GET {path} HTTP/1.1\r\n\r\n".encode())
                head = await reader.readuntil(b"\r\n\r\n")
                length = int(head.partition(b"Content-Length:")[2].split()[0])
                return Response(int(head.split()[1]), await reader.readexactly(length))
    except OSError, asyncio.IncompleteReadError:
        return Response(503, b"it does not answer\n")


def _combine_probes(bodies: Sequence[bytes]) -> Response:
    """Merge successful probe responses into their distinct lines: "ok", and any warnings about hung loops."""
    lines = dict.fromkeys(line for body in bodies for line in body.splitlines(keepends=True))
    return Response(200, b"".join(lines))


def combine_credentials(bodies: Sequence[bytes]) -> Response:
    """Return the report of the credentials that all processes use."""
    reports = [msgspec.json.decode(body, type=CredentialReport) for body in bodies]
    first = reports[0]
    combined = CredentialReport(
        digests=[each for each in first.digests if all(each in report.digests for report in reports)],
        certificates=[each for each in first.certificates if all(each in report.certificates for report in reports)],
        tls_mode=first.tls_mode if all(report.tls_mode == first.tls_mode for report in reports) else "",
        cleartext_connections=sum(report.cleartext_connections for report in reports),
    )
    return Response(200, msgspec.json.encode(combined), JSON_TYPE)


def combine_metrics(bodies: Sequence[bytes]) -> Response:
    """Return the metrics that a single process would have for the whole disk, in the text format of Prometheus."""
    return Response(200, generate_latest(_CombinedMetrics(bodies)), METRICS_TYPE)


class _CombinedMetrics(Collector):
    """A collector of the metrics on the pages of several processes."""

    def __init__(self, bodies: Sequence[bytes]) -> None:
        self._bodies = bodies

    def collect(self) -> list[Metric]:
        by_name: dict[str, list[Metric]] = defaultdict(list)
        for body in self._bodies:
            for metric in text_string_to_metric_families(body.decode()):
                by_name[metric.name].append(metric)
        return [_combine_metric(of_processes) for of_processes in by_name.values()]


def _combine_metric(of_processes: Sequence[Metric]) -> Metric:
    """Combine the samples of one metric that have the same name and labels."""
    values: dict[tuple[str, frozenset[tuple[str, str]]], list[float]] = defaultdict(list)
    for metric in of_processes:
        for sample in metric.samples:
            values[sample.name, frozenset(sample.labels.items())].append(sample.value)
    first = of_processes[0]
    combined = Metric(first.name, first.documentation, first.type)
    for (name, labels), found in values.items():
        combined.add_sample(name, dict(labels), _combine_values(name, found))
    return combined


def _combine_values(name: str, values: Sequence[float]) -> float:
    if name.endswith("_ratio"):
        return statistics.fmean(values)
    # A task, such as a scrub, is complete for the disk when it is for all processes.
    if name.endswith("_completed_timestamp_seconds"):
        return min(values)
    return max(values) if name.endswith(_NOT_ADDED) else sum(values)
