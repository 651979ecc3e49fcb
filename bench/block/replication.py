"""Measure the age and the size of replicated points under pgbench, and what they cost the database. Requires root.

Three phases alternate: pgbench alone, with a group snapshot in each interval, and with a replication. Both sites run on
this machine, so the last phase also pays for the standby's CPU and disk. The exit status is 1 if a goal is missed.
"""

import argparse
import asyncio
import math
import re
import signal
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack
from pathlib import Path
from statistics import mean

from bench.block.snapshots import Figure, print_figures, ratio
from bench.harness import block_jobs
from curve_storage.block.chunkserver.disk.released_files import LAYER_PREFIX
from curve_storage.cli.commands.backup import connect_service
from curve_storage.cli.connect import call_mds
from curve_storage.proto import mds_pb2, snapshots_pb2
from curve_storage.proto import replications_pb2 as pb
from curve_storage.snapshotclone.replication.bucket import PREFIX
from curve_storage.units import GiB, KiB, MiB
from testkit.databases import replicated_database as database
from testkit.databases.postgresql import postgres_server
from testkit.playground.cluster import (
    BenchmarkCluster,
    LogFunction,
    benchmark_cluster,
    passes,
    progress,
    require,
    workspace,
)

_ALLOWANCE_BYTES = 64 * KiB
_MERGE_SECONDS = 120


class ReplicationBench:
    """The phases on two running clusters. Each returns the transactions per second."""

    def __init__(
        self,
        options: argparse.Namespace,
        sites: list[BenchmarkCluster],
        client: Callable[..., str],
        store: Path,
        report: LogFunction,
    ) -> None:
        self._options = options
        self._client = client
        self._store = store
        self._report = report
        self._primary, self._standby = sites
        self._baseline_intervals: int = options.baseline_intervals or options.intervals
        self.worst_age = 0.0
        self.points: dict[str, pb.Point] = {}
        self.state_bytes = 0

    def _run_pgbench(self, intervals: int, meanwhile: Callable[[Future[float]], object]) -> float:
        def run() -> float:
            arguments = [f"--client={self._options.clients}", f"--time={self._options.interval}"]
            sites = {"primary": self._primary, "standby": self._standby}
            before = {name: site.cpu_seconds() for name, site in sites.items()}
            printed = [
                self._client("pgbench", "--no-vacuum", "--protocol=prepared", *arguments) for _ in range(intervals)
            ]
            rate = mean(float(re.findall(r"^tps = ([\d.]+)", each, re.M)[0]) for each in printed)
            transactions = rate * intervals * self._options.interval
            for name, site in sites.items():
                milliseconds = 1000 * (site.cpu_seconds() - before[name]) / transactions
                self._report(f"CPU time of Curve at the {name}: {milliseconds:.2f} ms per transaction")
            return rate

        with ThreadPoolExecutor(1) as pool:
            meanwhile(rate := pool.submit(run))
            return rate.result()

    def prepare(self) -> None:
        """Give each phase the same start: clean tables, a checkpoint, and no layers left to merge."""
        self._client("psql", "-c", "TRUNCATE pgbench_history", "-c", "VACUUM", "-c", "CHECKPOINT")
        deadline = time.monotonic() + _MERGE_SECONDS
        while any(self._primary.playground.directory.rglob(f"{LAYER_PREFIX}*")):
            if time.monotonic() > deadline:
                return self._report("warning: the layers of the previous phase are still being merged")
            time.sleep(2)

    def alone(self) -> float:
        return self._run_pgbench(self._baseline_intervals, lambda rate: None)

    def with_snapshots(self) -> float:
        config = self._primary.playground.layout().client_file
        groups = list[str]()

        def delete_oldest() -> None:
            call_mds(config, lambda mds: mds.snapshots.Delete(snapshots_pb2.DeleteRequest(group=groups.pop(0))), 60)

        def take() -> None:
            groups.append(f"bench-{time.monotonic_ns()}")
            volumes = [mds_pb2.VolumeRef(path=path) for path in database.VOLUMES]
            request = snapshots_pb2.CreateRequest(volumes=volumes, name=groups[-1], skip_flush=True, for_backup=True)
            call_mds(config, lambda mds: mds.snapshots.Create(request), 60)

        def rotate(rate: Future[float]) -> None:
            while not wait([rate], self._options.interval).done:
                take()
                delete_oldest()

        take()
        rate = self._run_pgbench(self._baseline_intervals, rotate)
        delete_oldest()
        return rate

    def with_replication(self) -> float:
        database.replicate(self._primary, self._standby, self._options.interval)
        first = database.get_status(self._standby).last_point
        before = database.wait_for(self._standby, lambda status: status.last_point != first)
        return self._run_pgbench(
            self._options.intervals, lambda rate: asyncio.run(self._watch(rate, before.last_point))
        )

    def end_replication(self) -> None:
        volumes = database.get_status(self._standby).volumes
        for site in (self._primary, self._standby):
            site.curve("replication", "delete", database.NAME)
        for volume in volumes:
            self._standby.curve("volume", "delete", volume.path, "--force")

    async def _watch(self, rate: Future[float], point: pb.Point) -> None:
        """Record each point until the first one after pgbench. Its age counts until its successor is seen."""
        async with connect_service(self._standby.playground.layout().client_file) as client:
            while True:
                await asyncio.sleep(0.5 if time.time() - point.taken_ms / 1000 > self._options.interval - 3 else 2.5)
                newest = (await client.replications.Get(pb.ReplicationRef(name=database.NAME))).last_point
                self.worst_age = max(self.worst_age, age := time.time() - point.taken_ms / 1000)
                # The primary writes its state twice for each point.
                states = 2 * sum(each.stat().st_size for each in self._store.glob(f"{PREFIX}/state-*/*"))
                self.state_bytes = max(self.state_bytes, states)
                if is_new := newest != point:
                    point = self.points[newest.snapshot] = newest
                    sizes = f"{point.uploaded_bytes:,} bytes uploaded for {point.changed_bytes:,} changed"
                    self._report(f"new point: {sizes}; the previous one was {age:.1f} s old")
                if rate.done() and (is_new or age > self._options.interval + 300):
                    return


def warm_up(cluster: BenchmarkCluster, directory: Path) -> None:
    """Make the chunkservers create all WAL segments, which would slow the first phase and so flatter the ratios."""
    size = 128 * MiB
    block_jobs.fill("fuse", cluster.attach("fuse", 1), size=size, report=directory / "fill.json", passes=passes(size))
    cluster.remove("fuse")


def measure(directory: Path, options: argparse.Namespace, report: LogFunction) -> list[Figure]:
    store = directory / "store"
    rates = defaultdict[str, list[float]](list)
    with ExitStack() as cleanup:
        size = (2 * options.gib + 2) * GiB
        sites = [
            cleanup.enter_context(
                benchmark_cluster(
                    directory,
                    report,
                    disk_size=size,
                    sparse=True,
                    backup_store=str(store),
                    volumehost=not suffix,
                    suffix=suffix,
                )
            )
            for suffix in ("", "-standby")
        ]
        warm_up(sites[0], directory)
        data = database.create_database(sites[0], directory, options.gib, options.scale, cleanup)
        bench = ReplicationBench(options, sites, cleanup.enter_context(postgres_server(data)), store, report)
        phases = [bench.alone, bench.with_snapshots, bench.with_replication]
        if options.skip_snapshots:
            phases.remove(bench.with_snapshots)
        for number in range(options.rounds):
            # Each round starts with another phase, so that a trend favours none.
            first = number % len(phases)
            for phase in phases[first:] + phases[:first]:
                bench.prepare()
                name = phase.__name__.replace("_", " ")
                rates[name].append(rate := phase())
                report(f"pgbench {name}: {rate:,.0f} transactions per second")
                if phase == bench.with_replication:
                    bench.end_replication()
    points = bench.points.values()
    alone = mean(rates.pop("alone"))
    excess = [
        max(0, each.uploaded_bytes + bench.state_bytes - _ALLOWANCE_BYTES) / max(1, each.changed_bytes)
        for each in points
    ]
    uploaded = sum(each.uploaded_bytes for each in points)
    changed = sum(each.changed_bytes for each in points)
    return [
        Figure(
            "Worst age of the newest point, s",
            bench.worst_age,
            at_most=options.interval + 15,
            detail=f"{len(points)} points",
        ),
        Figure(
            "Worst (uploaded - 64 KiB) / changed",
            max(excess) if changed else math.inf,
            at_most=1.05,
            detail=f"in total {uploaded / MiB:,.1f} / {changed / MiB:,.1f} MiB",
        ),
        *(ratio(f"pgbench {name} / alone", mean(each), alone, "tps", at_least=0.8) for name, each in rates.items()),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.block.replication", description=__doc__)
    parser.add_argument("--interval", type=int, default=60, help="the interval of the replication, in seconds")
    parser.add_argument("--intervals", type=int, default=10, help="intervals in each phase")
    parser.add_argument("--baseline-intervals", type=int, help="overrides --intervals in phases without replication")
    parser.add_argument("--skip-snapshots", action="store_true", help="omit the phase with only snapshots")
    parser.add_argument("--rounds", type=int, default=3, help="how often each phase runs")
    parser.add_argument("--clients", type=int, default=4, help="the clients of pgbench")
    parser.add_argument("--scale", type=int, default=20, help="the scale of pgbench; each unit is about 15 MiB")
    parser.add_argument("--gib", type=int, default=2, help="the size of each of the two volumes")
    parser.add_argument("--dir", type=Path, help="a directory with room for six copies of the database")
    options = parser.parse_args()
    report = progress()
    require("fio", "mkfs.xfs")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with workspace(options.dir, report) as directory:
        # PostgreSQL refuses to run as root.
        directory.chmod(0o711)
        figures = measure(directory, options, report)
    print_figures(figures)
    sys.exit(any("missed" in figure.row() for figure in figures))


if __name__ == "__main__":
    main()
