"""Replicated volumes of two sizes: the cost of an interval without writes and with a few, and a failover.

Each volume gets one block in each chunk, in sparse files, so that it has as many files as a completely written one.
The costs are those of both sites together. They include the writes themselves, and the CPU time of heartbeats and other
background work.
"""

import argparse
import asyncio
import random
import re
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from statistics import median
from urllib.request import urlopen

from prometheus_client.parser import text_string_to_metric_families

from bench.scale.report import Report
from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import ClientConfig
from curve_storage.playground.layout import kind_of, process_names
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, CHUNKS_PER_SEGMENT, GiB
from testkit.databases.replicated_database import NAME, get_status, wait_for
from testkit.playground import proc_stats
from testkit.playground.cluster import BenchmarkCluster, benchmark_cluster, progress, workspace

_STEPS = ("idle", "changes", "failover")
_CPU = "CPU time"
_MDS_CPU = "CPU time of the MDS"
_SERVICE_CPU = "CPU time of snapshotclone"
_MDS_REQUESTS = "requests to the MDS"
_CHUNKSERVER_REQUESTS = "requests to chunkservers"
_STORE_READS = "GET requests to the backup target"
_STORE_WRITES = "other requests to the backup target"
_REQUESTS = (_MDS_REQUESTS, _CHUNKSERVER_REQUESTS, _STORE_READS, _STORE_WRITES)
_PERIODIC = re.compile("heartbeat|raft_batch|usage|report|reach", re.IGNORECASE)
"""The requests that are not counted, because timers send them regardless of replication."""
_CHANGED_BLOCKS = 100
_SETTLING_SECONDS = 5
_TIMEOUT_SECONDS = 600


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--gib", type=int, nargs="+", default=[1, 64], help="the allocated sizes, in ascending order")
    parser.add_argument("--points", type=int, default=3, help="the number of intervals in each measurement")
    parser.add_argument("--steps", nargs="+", choices=_STEPS, default=_STEPS, help="what to measure")
    parser.add_argument("--interval", type=int, default=60, help="the interval of the replication, in seconds")
    parser.add_argument("--directory", type=Path, help="where the playgrounds' sparse files are stored")


@asynccontextmanager
async def _open(site: BenchmarkCluster, path: str) -> AsyncIterator[BlockVolume]:
    layout = site.playground.layout()
    cluster = Cluster(ClientConfig(mds=layout.mds_addresses, tls=layout.tls))
    try:
        volume = await BlockVolume.open(cluster, path=path, timeout=_TIMEOUT_SECONDS)
        yield volume
        await volume.close()
    finally:
        await cluster.close()


async def _write(site: BenchmarkCluster, path: str, offsets: Sequence[int]) -> dict[int, bytes]:
    """Write a random block at each offset, and return the blocks by offset."""
    blocks = {offset: random.randbytes(BLOCK_SIZE) for offset in offsets}
    async with _open(site, path) as volume:
        for first in range(0, len(offsets), CHUNKS_PER_SEGMENT):
            await gather_or_cancel(volume.write(at, blocks[at]) for at in offsets[first : first + CHUNKS_PER_SEGMENT])
    return blocks


async def _has_blocks(site: BenchmarkCluster, path: str, blocks: Mapping[int, bytes]) -> bool:
    async with _open(site, path) as volume:
        return all([bytes(await volume.read(at, BLOCK_SIZE)) == data for at, data in blocks.items()])


def _wait_for_changes(standby: BenchmarkCluster) -> float:
    """Wait for a point that was taken after this call, and return the seconds that its delivery took."""
    began_ms = time.time() * 1000
    point = wait_for(standby, lambda status: status.last_point.taken_ms > began_ms).last_point
    return time.time() - point.taken_ms / 1000


def _read_counters(site: BenchmarkCluster) -> dict[str, float]:
    """Return the CPU seconds and the requests of a site since its start."""
    totals = defaultdict[str, float](float)
    layout = site.playground.layout()
    for name in process_names(layout.state):
        if (kind := kind_of(name)) == "etcd":
            continue
        with urlopen(f"http://{layout.address(f'{name}.http')}/metrics", timeout=_TIMEOUT_SECONDS) as page:
            families = text_string_to_metric_families(page.read().decode())
        for sample in (each for family in families for each in family.samples):
            if _PERIODIC.search(sample.labels.get("method") or sample.labels.get("type", "")):
                continue
            if sample.name == "curve_rpc_server_seconds_count" and kind == "mds":
                totals[_MDS_REQUESTS] += sample.value
            elif sample.name == "curve_wire_server_requests_total":
                totals[_CHUNKSERVER_REQUESTS] += sample.value
            elif sample.name == "curve_replication_store_requests_total":
                totals[_STORE_READS if sample.labels["operation"] == "get" else _STORE_WRITES] += sample.value
    processes = site.processes()
    totals[_CPU] = site.cpu_seconds()
    for title, kind in ((_MDS_CPU, "mds"), (_SERVICE_CPU, "snapshotclone")):
        selected = {identity: name for identity, name in processes.items() if kind_of(name) == kind}
        totals[title] = sum(usage.cpu for usage in proc_stats.read(selected).values())
    return totals


class _Case:
    """The measurements with one volume."""

    def __init__(
        self, sites: Sequence[BenchmarkCluster], gib: int, arguments: argparse.Namespace, report: Report
    ) -> None:
        self._sites = sites
        self._primary, self._standby = sites
        self._gib = gib
        self._path = f"/{gib}-gib"
        self._chunks = range(0, gib * GiB, CHUNK_SIZE)
        self._interval: int = arguments.interval
        self._points: int = arguments.points
        self._report = report
        self._changed: dict[int, bytes] = {}

    def replicate(self) -> None:
        """Fill the volume, and wait for the first copy."""
        self._primary.curve("volume", "create", self._path, "--size", f"{self._gib}Gi")
        asyncio.run(_write(self._primary, self._path, self._chunks))
        with self._report.timed(f"{self._gib} GiB: first copy"):
            self._standby.curve("replication", "create", NAME, "--standby")
            self._primary.curve("replication", "create", NAME, self._path, f"--interval={self._interval}")
            wait_for(self._standby, lambda status: status.last_point.snapshot)
        # Let the work of the first copy end.
        _wait_for_changes(self._standby)
        time.sleep(_SETTLING_SECONDS)

    def _measure(self, title: str, work: Callable[[], None]) -> dict[str, float]:
        """Report and return what both sites use for each interval, if `work` runs once in each."""
        before = [_read_counters(site) for site in self._sites]
        began = time.monotonic()
        for number in range(1, self._points + 1):
            work()
            time.sleep(max(0.0, began + number * self._interval - time.monotonic()))
        intervals = (time.monotonic() - began) / self._interval
        after = [_read_counters(site) for site in self._sites]
        used = {}
        for name in (_CPU, _MDS_CPU, _SERVICE_CPU, *_REQUESTS):
            used[name] = (sum(each[name] for each in after) - sum(each[name] for each in before)) / intervals
            self._report.figure(f"{self._gib} GiB, {title}: {name}", used[name], "" if name in _REQUESTS else "s")
        return used

    def measure_idle(self) -> dict[str, float]:
        """Return the costs of an interval without writes that must not grow with the volume."""
        used = self._measure("idle", lambda: None)
        return {_CPU: used[_CPU], _SERVICE_CPU: used[_SERVICE_CPU], "requests": sum(used[each] for each in _REQUESTS)}

    def _change_blocks(self) -> None:
        blocks = range(0, self._gib * GiB, BLOCK_SIZE)
        self._changed |= asyncio.run(_write(self._primary, self._path, random.sample(blocks, _CHANGED_BLOCKS)))

    def measure_changes(self) -> None:
        self._measure(f"{_CHANGED_BLOCKS} writes", self._change_blocks)

    def fail_over(self) -> None:
        deliveries = list[float]()
        for _ in range(self._points):
            self._change_blocks()
            deliveries.append(_wait_for_changes(self._standby))
        report = self._report
        report.figure(f"delivery of {_CHANGED_BLOCKS} changed blocks, median", median(deliveries), "s")
        report.figure("the same, at worst", max(deliveries), "s", at_most=self._interval / 2)
        with report.timed("forced failover", at_most=30):
            self._standby.curve("replication", "promote", NAME, "--force")
        [copy] = get_status(self._standby).volumes
        report.check("the standby has all changes", asyncio.run(_has_blocks(self._standby, copy.path, self._changed)))


def measure(sites: Sequence[BenchmarkCluster], arguments: argparse.Namespace, report: Report) -> None:
    idle_costs = []
    for gib in arguments.gib:
        case = _Case(sites, gib, arguments, report)
        case.replicate()
        if "idle" in arguments.steps:
            idle_costs.append(case.measure_idle())
        if "changes" in arguments.steps:
            case.measure_changes()
        if gib != arguments.gib[-1]:
            for site in sites:
                site.curve("replication", "delete", NAME)
        elif "failover" in arguments.steps:
            case.fail_over()
    if len(idle_costs) > 1:
        smallest, *_, largest = idle_costs
        for name, value in largest.items():
            report.figure(f"idle, largest volume to smallest: {name}", value / smallest[name], "times", at_most=2)


def run(arguments: argparse.Namespace, report: Report) -> None:
    log = progress()
    with ExitStack() as cleanup:
        directory = cleanup.enter_context(workspace(arguments.directory, log))
        primary, standby = (
            cleanup.enter_context(
                benchmark_cluster(
                    directory,
                    log,
                    disk_size=(sum(arguments.gib) * 3 // 2 + 8) * GiB,
                    sparse=True,
                    volumehost=False,
                    backup_store=str(directory / "store"),
                    suffix=suffix,
                )
            )
            for suffix in ("", "-standby")
        )
        measure((primary, standby), arguments, report)
