"""Measure the CPU and memory of one MDS in a large simulated cluster.

The default cluster has 1,020 chunkservers and 102,000 copysets. The sizes of etcd records and the memory of a client
are reported too. Everything runs Curve's real code, except for the network and etcd.
"""

import argparse
import gc
import time
from collections.abc import Callable
from typing import Any

from bench.scale.record_sizes import client_memory, record_bytes
from bench.scale.report import Report
from curve_storage.mds.api import convert
from curve_storage.mds.state.records import EntryRecord
from curve_storage.units import MiB, TiB
from testkit.mds.fake_cluster import BigCluster, Cost, Size, cpu, resident

SIZES = {
    "small": Size(zones=6, per_zone=50, replicas=30),
    "medium": Size(zones=60, per_zone=17, replicas=300),
    "large": Size(zones=60, per_zone=167, replicas=300),
}

Row = tuple[str, float, str]


def timed(work: Callable[[], Any]) -> tuple[float, Any]:
    cost = Cost()
    with cpu(cost):
        result = work()
    return cost.seconds, result


async def measure(size: Size, show: Callable[[Row], None]) -> BigCluster:
    gc.collect()
    before = resident()
    began = time.process_time()
    cluster = BigCluster(size)
    await cluster.start()
    show(("building the tables", time.process_time() - began, "s, with this program's own"))
    gc.collect()
    gc.freeze()
    stored = resident()
    show(("memory: metadata", (stored - before) / MiB, "MiB"))
    cost, sent = await cluster.heartbeat_round(full=True)
    show(("first full reports of all", cost.seconds, f"s CPU, {sent / MiB:.1f} MiB of replies"))
    gc.collect()
    show(("memory: what was reported", (resident() - stored) / MiB, "MiB"))
    await cluster.pass_time(60)
    for changed in (0, 3):
        cost, sent = await cluster.heartbeat_round(full=False, changed=changed)
        show((f"round of heartbeats, {changed} changes each", cost.seconds, f"s CPU, {sent / MiB:.2f} MiB of replies"))
    some = max(10, size.chunkservers // 60)
    cost, sent = await cluster.heartbeat_round(full=True, number=some)
    show((f"full reports of {some} chunkservers", cost.seconds, f"s CPU, {sent / MiB:.1f} MiB of replies"))
    schedule(cluster, show)
    health = cluster.term.health
    show(("status: health and counts", timed(lambda: (health.evaluate(), health.count_copysets()))[0], "s CPU"))
    show(("status: pools", timed(lambda: convert.pools(cluster.term))[0], "s CPU"))
    seconds, _ = timed(lambda: cluster.term.segments.choose(EntryRecord(id=99, parent=1, name="a", pool="default")))
    show(("places of a new segment", seconds * 1000, "ms CPU"))
    await lose_one(cluster, show)
    show(("memory: all", resident() / MiB, "MiB"))
    return cluster


def schedule(cluster: BigCluster, show: Callable[[Row], None]) -> None:
    for what in ("first", "next"):
        seconds, steps = timed(cluster.term.scheduler_loop.run_once)
        show((f"{what} round of the schedulers, in balance", seconds, f"s CPU, {len(steps)} steps"))


async def lose_one(cluster: BigCluster, show: Callable[[Row], None]) -> None:
    """Measure scheduling after one chunkserver fails permanently and its copysets must be rebuilt elsewhere."""
    lost = frozenset({7})
    await cluster.pass_time(700, silent=lost)
    for what in ("first", "next"):
        seconds, steps = timed(cluster.term.scheduler_loop.run_once)
        show((f"{what} round with a chunkserver lost", seconds, f"s CPU, {len(steps)} steps"))
    cost, _ = await cluster.heartbeat_round(full=False, changed=3, silent=lost)
    running = len(cluster.term.context.operations.running)
    show((f"round of heartbeats, {running} steps under way", cost.seconds, "s CPU"))


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--size", choices=SIZES, default="medium", help="cluster size: 300, 1,020 or 10,020 chunkservers"
    )


async def run(arguments: argparse.Namespace, report: Report) -> None:
    size = SIZES[arguments.size]
    report.figure("chunkservers", size.chunkservers)
    report.figure("copysets", size.copysets)
    await measure(size, lambda row: report.figure(*row))
    for name, count in record_bytes().items():
        report.figure(f"etcd: {name}", count, "bytes, key and value")
    for allocated in (1 * TiB, 10 * TiB if arguments.size == "small" else 100 * TiB):
        report.figure(f"client: segments of {allocated // TiB} TiB", client_memory(allocated) / MiB, "MiB")
