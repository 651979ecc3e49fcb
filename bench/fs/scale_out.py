"""Measure how metadata throughput grows with partitions and metaservers: `python -m bench.fs.scale_out`.

Six metaservers run with equal CPU limits, and each leads one partition. Like mdtest, the clients create or look up
files in one directory per partition. They talk to the metaservers directly, because mounts would need more CPU time
than the metaservers and answer most lookups from their caches. The cases alternate.

A single partition involves only the three metaservers of its copyset. The result is meaningful if the busiest
metaserver is near its limit while the load generator and the machine are not.
"""

import argparse
import asyncio
import itertools
import os
import signal
import stat
import statistics
import time
from contextlib import AsyncExitStack
from typing import NamedTuple

from bench import cpu_limit
from bench.harness import output
from bench.harness.options import add_scale_out_options, create_parser
from bench.harness.provenance import ROOT
from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.client.cluster import Cluster
from curve_storage.fs.admin import lifecycle, partitions, paths, quotas
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.protocol.requests.directories import CreateInode, Lookup
from curve_storage.units import GiB
from testkit.playground import proc_stats
from testkit.playground.cluster import LogFunction, benchmark_cluster, progress, require, workspace
from testkit.playground.fs_cluster import TIMEOUT, on_cluster

METASERVERS = 6
CASES = (("lookups", 1), ("lookups", 2), ("lookups", 3), ("creates", 1), ("creates", 2), ("creates", METASERVERS))
"""Each operation with the number of partitions that it uses."""
GOALS = {("lookups", 3): 2.5, ("creates", METASERVERS): 1.8}
_NAME = "scale-out"
_SESSIONS = 4
_DEPTH = 12
"""The concurrent requests of each session to each partition."""
_FILES = 100
_WARM_UP_SECONDS = 1.0


class Sample(NamedTuple):
    """Operations per second, and the used share of the busiest metaserver's limit, of one core and of the machine."""

    rate: float
    metaserver: float
    generator: float
    machine: float


class Load:
    """Sends requests from several sessions to the directories, of which each is in another partition."""

    def __init__(self, clients: list[MetadataClient], directories: list[int]) -> None:
        self._clients = clients
        self._directories = directories
        self._created = {each: itertools.count() for each in directories}
        self._done = 0

    async def prepare(self) -> None:
        """Create the files that the lookups find."""
        for directory in self._directories:
            await gather_or_cancel(self._create(self._clients[each % _SESSIONS], directory) for each in range(_FILES))

    async def measure(self, job: str, count: int, seconds: float, servers: list[cpu_limit.LimitedProcess]) -> Sample:
        """Run a job in the first `count` partitions."""
        operation = self._create if job == "creates" else self._look_up
        stop = asyncio.Event()

        async def repeat(client: MetadataClient, directory: int) -> None:
            while not stop.is_set():
                await operation(client, directory)
                self._done += 1

        def read_counters() -> list[float]:
            machine = proc_stats.machine_busy() / (os.cpu_count() or 1)
            used = [each.cpu_seconds() / each.cores for each in servers]
            return [time.monotonic(), self._done, time.process_time(), machine, *used]

        streams = itertools.product(self._clients * _DEPTH, self._directories[:count])
        running = asyncio.create_task(gather_or_cancel(itertools.starmap(repeat, streams)))
        await asyncio.sleep(_WARM_UP_SECONDS)
        before = read_counters()
        await asyncio.sleep(seconds)
        elapsed, done, generator, machine, *used = (b - a for a, b in zip(before, read_counters(), strict=True))
        stop.set()
        await running
        return Sample(done / elapsed, max(used) / elapsed, generator / elapsed, machine / elapsed)

    async def _create(self, client: MetadataClient, directory: int) -> None:
        name = b"%d" % next(self._created[directory])
        await client.execute(directory, CreateInode(directory, name, stat.S_IFREG | 0o644, 0, 0, 0, time.time_ns()))

    async def _look_up(self, client: MetadataClient, directory: int) -> None:
        await client.query(directory, Lookup(directory, b"%d" % (self._done % _FILES)))


async def _run(
    cluster: Cluster, pids: list[int], options: argparse.Namespace, report: LogFunction
) -> dict[tuple[str, int], Sample]:
    filesystem = await lifecycle.create(cluster, _NAME, store="", options={}, partitions=METASERVERS)
    samples: dict[tuple[str, int], list[Sample]] = {case: [] for case in CASES}
    async with AsyncExitStack() as stack:
        clients: list[MetadataClient] = [
            (await stack.enter_async_context(lifecycle.admin_access(cluster, _NAME, session=session)))[1]
            for session in range(1, _SESSIONS + 1)
        ]
        for number in range(METASERVERS):
            await quotas.create(cluster, _NAME, str(number), max_bytes=GiB, partition=number)
        load = Load(clients, [(await paths.resolve(clients[0], str(number))).ino for number in range(METASERVERS)])
        await load.prepare()
        report("waiting until each metaserver leads one partition")
        async with asyncio.timeout(TIMEOUT):
            while len({each.leader for each in await partitions.locate(cluster, filesystem)} - {0}) < METASERVERS:
                await asyncio.sleep(0.5)
        with cpu_limit.limited(pids, options.cores) as servers:
            for job, count in CASES * options.rounds:
                samples[job, count].append(sample := await load.measure(job, count, options.seconds, servers))
                report(f"{job} in {count} partitions: {sample.rate:.0f}/s")
    return {case: Sample(*map(statistics.median, zip(*found, strict=True))) for case, found in samples.items()}


def _show(results: dict[tuple[str, int], Sample]) -> None:
    headers = ("JOB", "PARTITIONS", "PER SECOND", "RATIO", "GOAL", "METASERVER CPU", "GENERATOR CPU", "MACHINE CPU")
    table = output.columns(headers, left=("JOB",))
    for (job, count), sample in results.items():
        ratio = sample.rate / results[job, 1].rate
        goal = GOALS.get((job, count))
        verdict = "" if goal is None else f"{goal} {'met' if ratio >= goal else 'MISSED'}"
        table.add_row(job, str(count), f"{sample.rate:.0f}", f"{ratio:.2f}", verdict, *(f"{x:.0%}" for x in sample[1:]))
    output.console(150).print(table)
    output.exit_if_missed(table)


def main() -> None:
    parser = create_parser("bench.fs.scale_out", __doc__, rounds=3)
    add_scale_out_options(parser, cores=0.12, seconds=3.0, output=ROOT / "build" / "scale_out.json")
    options = parser.parse_args()
    require()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    report = progress()
    with (
        workspace(options.dir, report) as directory,
        benchmark_cluster(
            directory, report, disk_size=GiB, volumehost=False, sparse=True, metaservers=METASERVERS
        ) as cluster,
    ):
        processes = cluster.processes()
        pids = [each.pid for each, name in processes.items() if name.startswith("metaserver")]
        results = on_cluster(cluster.playground.layout(), lambda client: _run(client, pids, options, report))
    output.write(
        options.output, [{"job": job, "partitions": n, **each._asdict()} for (job, n), each in results.items()]
    )
    _show(results)


if __name__ == "__main__":
    main()
