"""Compare a local volume with a replicated one in the same cluster. Requires root.

The two are measured alternately, and each figure is a median. The CPU time is that of all Curve processes. All replicas
are on one disk and one machine. The exit status is 1 if a goal is missed.
"""

import argparse
import signal
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median

from bench.block.snapshots import Figure, print_figures, ratio
from bench.harness import block_jobs, database_jobs
from bench.harness.options import at_least, create_parser
from curve_storage.model.pool_names import DEFAULT_POOL, local_pool_name
from curve_storage.playground.layout import NODE
from curve_storage.units import GiB, MiB, parse_size
from testkit.databases.xfs import mount_xfs
from testkit.playground.cluster import (
    LOG_SIZE,
    BenchmarkCluster,
    benchmark_cluster,
    passes,
    progress,
    require,
    workspace,
)
from testkit.playground.proc_stats import cpu_seconds
from testkit.sandbox import command

_POOLS = {"local": local_pool_name("local", NODE), "replicated": DEFAULT_POOL}
_AREA_BYTES = 64 * MiB


def _alternate(runs: Sequence[Callable[[], float]], rounds: int) -> list[float]:
    """Call the functions in turn, and return the median result of each."""
    results = [[run() for run in runs] for _ in range(rounds)]
    return [median(each) for each in zip(*results, strict=True)]


def _measure_writes(cluster: BenchmarkCluster, options: argparse.Namespace, report: Path) -> Figure:
    devices = [cluster.attach("fuse", 1, f"/fio-{name}", pool=pool) for name, pool in _POOLS.items()]
    for device in devices:
        block_jobs.fill("fuse", device, size=_AREA_BYTES, report=report, passes=passes(_AREA_BYTES, options.log_size))
    pids = [each.pid for each in cluster.processes()]
    (job,) = [each for each in block_jobs.JOBS if each.key == "write_4k_qd1"]

    def run(device: str) -> float:
        before = sum(map(cpu_seconds, pids))
        result = block_jobs.run(job, "fuse", device, size=_AREA_BYTES, runtime=options.runtime, report=report)
        return (sum(map(cpu_seconds, pids)) - before) / result.operations * 1e6

    local, replicated = _alternate([partial(run, device) for device in devices], options.rounds)
    return ratio("CPU time per 4 KiB write: local / replicated", local, replicated, "µs", at_most=0.6)


def _measure_pgbench(cluster: BenchmarkCluster, options: argparse.Namespace, directory: Path) -> Figure:
    template = directory / "pgbench"
    runs = []
    database_jobs.create_pgbench_database(template, scale=1)
    with ExitStack() as cleanup:
        for name, pool in _POOLS.items():
            (directory / name).mkdir()
            place = mount_xfs(cluster.attach("fuse", 1, f"/pgbench-{name}", pool=pool), directory / name, cleanup)
            command(["cp", "-rp", "--sparse=never", str(template), str(place)], timeout=300)
            command(["sync", "--file-system", str(place)], timeout=300)
            job = cleanup.enter_context(database_jobs.pgbench(place / template.name))
            # The first change of each page writes all of it to PostgreSQL's log, so this run does not count.
            job(1, options.runtime)
            runs.append(partial(job, 1, options.runtime))
        local, replicated = _alternate(runs, options.rounds)
    return ratio("pgbench, 1 client: local / replicated", local, replicated, "transactions/s", at_least=1.3)


def parse_arguments(argv: list[str] | None = None) -> argparse.Namespace:
    parser = create_parser("bench.block.local", __doc__, rounds=5)
    parser.epilog = "All users must be able to enter the directory of --dir."
    parser.add_argument("--runtime", type=at_least(1), default=4, help="seconds per run")
    parser.add_argument("--log-size", type=parse_size, default=LOG_SIZE, help="size of each chunkserver's WAL")
    return parser.parse_args(argv)


def main() -> None:
    options = parse_arguments()
    say = progress()
    require("fio", "mkfs.xfs")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with workspace(options.dir, say) as directory:
        # PostgreSQL refuses to run as root.
        directory.chmod(0o711)
        with benchmark_cluster(
            directory, say, disk_size=3 * GiB, sparse=True, log_size=options.log_size, local_pools=(_POOLS["local"],)
        ) as cluster:
            say("measuring 4 KiB writes")
            writes = _measure_writes(cluster, options, directory / "fio.json")
            say("measuring pgbench")
            figures = [writes, _measure_pgbench(cluster, options, directory)]
    print_figures(figures)
    sys.exit(any("missed" in figure.row() for figure in figures))


if __name__ == "__main__":
    main()
