"""Measure the memory and idle CPU usage of a three-chunkserver cluster. Requires root and fio.

The first cluster has 100 copysets. Each chunkserver's memory is measured when idle, and at its peak while fio writes
and reads through NBD (4 KiB at depth 32, then 1 MiB at depth 4). The second cluster has 300 copysets. The CPU usage of
all its processes is measured for `--watch` seconds once it is idle. Every copyset has a replica on every chunkserver.
"""

import argparse
import asyncio
import signal
import threading
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path

from rich.table import Table

from bench.harness import block_jobs, output
from bench.harness.goals import Goal, verdict_for_upper_limit
from curve_storage.errors import CurveError
from curve_storage.playground.processes import is_alive
from curve_storage.proto import mds_pb2
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.units import GiB, MiB, format_size, parse_size
from testkit.playground import proc_stats
from testkit.playground.cluster import BenchmarkCluster, LogFunction, benchmark_cluster, progress, require, workspace

MB = 1_000_000
IDLE = Goal(150 * MB, 100 * MB)
LOADED = Goal(400 * MB, 300 * MB)
# Percent of one core, for the whole cluster.
IDLE_CPU = Goal(3.0, 1.0)
LOAD_JOBS = ("write_4k_qd32", "read_4k_qd32", "write_1m_qd4", "read_1m_qd4")
POOL = "default"
SETTLE = 120.0


@dataclass
class Footprint:
    """The results of a run.

    Attributes:
        idle: The rss, pss and private bytes of each idle chunkserver.
        loaded: The peaks of those values under load.
        cpu: The idle CPU usage of each process, in percent of one core.
    """

    copysets_memory: int
    copysets_cpu: int
    watched: float
    idle: dict[str, dict[str, int]] = field(default_factory=dict)
    loaded: dict[str, dict[str, int]] = field(default_factory=dict)
    cpu: dict[str, float] = field(default_factory=dict)


def chunkserver_memory(cluster: BenchmarkCluster) -> dict[str, dict[str, int]]:
    found = {}
    for known, name in cluster.processes().items():
        if name.startswith("chunkserver") and is_alive(known):
            found[name] = proc_stats.memory(known.pid)
    return found


def highest(a: dict[str, dict[str, int]], b: dict[str, dict[str, int]]) -> dict[str, dict[str, int]]:
    """Merge two memory readings, keeping the maximum of each value."""
    found = {name: dict(kinds) for name, kinds in a.items()}
    for name, kinds in b.items():
        mine = found.setdefault(name, {})
        for kind, value in kinds.items():
            mine[kind] = max(mine.get(kind, 0), value)
    return found


@contextmanager
def track_peak_memory(cluster: BenchmarkCluster, into: Footprint, every: float = 0.5) -> Iterator[None]:
    """Record the chunkservers' peak memory in `into` while the block runs."""
    done = threading.Event()

    def sample() -> None:
        while not done.is_set():
            into.loaded = highest(into.loaded, chunkserver_memory(cluster))
            done.wait(every)

    thread = threading.Thread(target=sample, daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def recreate_pool(cluster: BenchmarkCluster, wanted: int, report: LogFunction) -> int:
    """Recreate the empty pool with `wanted` copysets, wait until all are healthy, and return their number."""

    async def work() -> int:
        layout = cluster.playground.layout()
        client = MdsClient(layout.mds_addresses, tls=layout.tls, deadline=60.0)
        try:
            await client.topology.DeletePool(mds_pb2.DeletePoolRequest(name=POOL), timeout=SETTLE)
            await client.topology.CreatePool(mds_pb2.CreatePoolRequest(name=POOL, copysets=wanted), timeout=SETTLE)
            deadline = time.monotonic() + SETTLE
            while True:
                pools = (await client.topology.ListPools(mds_pb2.Empty(), timeout=30)).pools
                count, healthy = sum(p.copysets for p in pools), sum(p.copysets_healthy for p in pools)
                if count == healthy and count >= wanted:
                    return count
                if time.monotonic() > deadline:
                    raise RuntimeError(f"{healthy} of {count} copysets are healthy after {SETTLE:g} s")
                await asyncio.sleep(0.5)
        except CurveError as error:
            raise RuntimeError(str(error)) from error
        finally:
            await client.close()

    count = asyncio.run(work())
    report(f"{count} copysets, all healthy")
    return count


def is_hibernating(cluster: BenchmarkCluster) -> bool:
    """Return whether every Raft group on every chunkserver is hibernating."""
    layout = cluster.playground.layout()
    for name in sorted(name for name in cluster.processes().values() if name.startswith("chunkserver")):
        with urllib.request.urlopen(f"http://{layout.address(f'{name}.http')}/metrics", timeout=10) as reply:
            lines = dict(line.rsplit(" ", 1) for line in reply.read().decode().splitlines() if line[:1] != "#")
        if float(lines["curve_raft_hibernating_groups"]) < float(lines["curve_raft_groups"]):
            return False
    return True


def wait_until_idle(cluster: BenchmarkCluster, report: LogFunction, *, timeout: float = SETTLE) -> None:
    """Wait until leader balancing has finished and all copysets hibernate, or warn after the timeout."""
    deadline = time.monotonic() + timeout
    while not is_hibernating(cluster):
        if time.monotonic() > deadline:
            report("warning: the cluster did not become idle; measuring anyway")
            return
        time.sleep(1.0)


def cpu(cluster: BenchmarkCluster, seconds: float) -> dict[str, float]:
    """Measure the CPU usage of each process for `seconds`, in percent of one core."""
    names = cluster.processes()
    before = proc_stats.read(names)
    started = time.monotonic()
    time.sleep(seconds)
    after = proc_stats.read(names)
    took = time.monotonic() - started
    return {name: 100 * used.cpu / took for name, used in sorted(proc_stats.spent(before, after, names).items())}


def memory(options: argparse.Namespace, directory: Path, found: Footprint, report: LogFunction) -> None:
    need = options.size // GiB + 2
    with benchmark_cluster(directory, report, disk_size=2 * need * GiB) as cluster:
        found.copysets_memory = recreate_pool(cluster, options.memory_copysets, report)
        wait_until_idle(cluster, report)
        found.idle = chunkserver_memory(cluster)
        place = cluster.attach("nbd", need)
        with track_peak_memory(cluster, found):
            for job in block_jobs.JOBS:
                if job.key in LOAD_JOBS:
                    report(f"load: {job.key}")
                    block_jobs.run(
                        job, "nbd", place, size=options.size, runtime=options.runtime, report=directory / "fio.json"
                    )
        cluster.remove("nbd")


def idle_cpu(options: argparse.Namespace, directory: Path, found: Footprint, report: LogFunction) -> None:
    with benchmark_cluster(directory, report, disk_size=2 * GiB, volumehost=False) as cluster:
        found.copysets_cpu = recreate_pool(cluster, options.cpu_copysets, report)
        wait_until_idle(cluster, report)
        report(f"watching for {options.watch:g} s")
        found.cpu = cpu(cluster, options.watch)


def table(found: Footprint) -> Table:
    titles = ("WHAT", "RESIDENT", "PRIVATE", "AT MOST", "AIM", "VERDICT")
    out = output.columns(titles, left=("WHAT", "VERDICT"))
    for what, values, goal in (
        (f"idle, {found.copysets_memory} copysets", found.idle, IDLE),
        ("under load, highest", found.loaded, LOADED),
    ):
        for name, kinds in sorted(values.items()):
            out.add_row(
                f"{name}: {what}", f"{kinds['rss'] / MB:.0f} MB", f"{kinds['private'] / MB:.0f} MB",
                f"{goal.acceptable / MB:.0f} MB", f"{goal.aim / MB:.0f} MB",
                verdict_for_upper_limit(goal, kinds["rss"]),
            )  # fmt: skip
    if found.cpu:
        total = sum(found.cpu.values())
        out.add_row(
            f"idle CPU of all processes, {found.copysets_cpu} copysets", f"{total:.2f} %", "",
            f"{IDLE_CPU.acceptable:g} %", f"{IDLE_CPU.aim:g} %", verdict_for_upper_limit(IDLE_CPU, total),
        )  # fmt: skip
        servers = sum(value for name, value in found.cpu.items() if name.startswith("chunkserver"))
        out.add_row("  of it the three chunkservers", f"{servers:.2f} %")
        for name, value in found.cpu.items():
            out.add_row(f"    {name}", f"{value:.2f} %")
    return out


def parse_arguments(argv: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench.block.footprint", description=(__doc__ or "").splitlines()[0]
    )
    parser.add_argument("--memory-copysets", type=int, default=100)
    parser.add_argument("--cpu-copysets", type=int, default=300)
    parser.add_argument("--watch", type=float, default=60.0, help="seconds over which to measure idle CPU usage")
    parser.add_argument("--runtime", type=float, default=10.0, help="seconds per fio job")
    parser.add_argument("--size", type=parse_size, default=512 * MiB, help="size of the test area")
    parser.add_argument(
        "--parts", type=output.subset_of(("memory", "cpu")), default="memory,cpu", help="some of memory,cpu"
    )
    parser.add_argument("--dir", type=Path, default=None, help="directory on the disk to measure")
    parser.add_argument("--output", type=Path, default=Path("build/footprint.json"))
    return parser.parse_args(argv)


def main() -> None:
    options = parse_arguments()
    require("fio")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    report = progress()
    found = Footprint(options.memory_copysets, options.cpu_copysets, options.watch)
    with workspace(options.dir, report) as directory:
        if "memory" in options.parts:
            memory(options, directory, found, report)
        if "cpu" in options.parts:
            idle_cpu(options, directory, found, report)
    output.write(options.output, asdict(found))
    out = output.console(160)
    out.print(table(found))
    for name, kinds in sorted(found.loaded.items()):
        out.print(f"{name} under load: {format_size(kinds['pss'])} with shared pages by their share")
    out.print(f"written to {options.output}")
    output.exit_if_missed(table(found))


if __name__ == "__main__":
    main()
