"""Compare ten volumes that are loaded at once with a single one. Requires root and fio.

The queue depth for each volume is the same in both cases, which alternate. Together, the ten must be at least as fast
as one alone. The exit status is 1 if a goal is missed. A second table shows the CPU time behind each rate.
"""

from __future__ import annotations

import argparse
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from statistics import median_low
from time import monotonic
from typing import NamedTuple

from bench.block.snapshots import Figure, print_figures, ratio
from bench.harness import block_jobs, output
from curve_storage.units import GiB, MiB, parse_size
from testkit.playground import proc_stats
from testkit.playground.cluster import (
    LOG_SIZE,
    BenchmarkCluster,
    benchmark_cluster,
    passes,
    progress,
    require,
    workspace,
)

VOLUMES = 10
_KEYS = ("write_4k_qd32", "read_4k_qd32", "write_1m_qd4", "read_1m_qd4")
_AREA_BYTES = 64 * MiB


class Run(NamedTuple):
    """The result of one fio run on one or more volumes.

    Attributes:
        rate: The sum over the volumes, in the job's unit (IOPS or MiB/s).
        cores: The mean number of busy cores on the machine.
        data_process_us: The CPU microseconds that the volumes' data processes used for each request.
        chunkserver_us: The same for the chunkservers.
    """

    rate: float
    cores: float
    data_process_us: float
    chunkserver_us: float


def measure(
    cluster: BenchmarkCluster, job: block_jobs.Job, devices: Sequence[str], runtime: float, directory: Path
) -> Run:
    """Run one fio job on all `devices` at once, and return their total rate and its cost in CPU time."""
    names = cluster.processes()
    before = proc_stats.read(names)
    busy = proc_stats.machine_busy()
    began = monotonic()
    depth = int(job.key.rpartition("qd")[2]) * len(devices)
    result = block_jobs.run(
        job, "fuse", ":".join(devices), size=len(devices) * _AREA_BYTES, runtime=runtime,
        report=directory / "fio.json", extra=(f"--iodepth={depth}",),
    )  # fmt: skip
    cores = (proc_stats.machine_busy() - busy) / (monotonic() - began)
    spent = proc_stats.spent(before, proc_stats.read(names), names)
    chunkservers = sum(usage.cpu for name, usage in spent.items() if name.startswith("chunkserver"))
    scale = 1e6 / result.operations
    return Run(result.value, cores, spent["volume"].cpu * scale, chunkservers * scale)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.block.ten_volumes", description=__doc__)
    parser.add_argument("--runtime", type=float, default=4.0, help="seconds per run")
    parser.add_argument("--rounds", type=int, default=3, help="repetitions, of which the median is reported")
    parser.add_argument("--log-size", type=parse_size, default=LOG_SIZE, help="size of each chunkserver's WAL")
    parser.add_argument("--dir", type=Path, help="directory on the disk to measure")
    options = parser.parse_args()
    say = progress()
    if options.runtime <= 0 or options.rounds < 1:
        parser.error("--runtime and --rounds must be positive")
    require("fio")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    figures: list[Figure] = []
    costs = output.columns(("load", "volumes", "busy cores", "data processes, µs", "chunkservers, µs"), left=("load",))
    with (
        workspace(options.dir, say) as directory,
        benchmark_cluster(directory, say, disk_size=20 * GiB, sparse=True, log_size=options.log_size) as cluster,
    ):
        devices = [cluster.attach("fuse", 1, f"/volume-{number}") for number in range(VOLUMES)]
        say("filling the volumes")
        # The first pass bypasses the WAL.
        count = 1 + passes(VOLUMES * _AREA_BYTES, options.log_size)
        for device in devices:
            block_jobs.fill("fuse", device, size=_AREA_BYTES, report=directory / "fio.json", passes=count)
        for job in (job for job in block_jobs.JOBS if job.key in _KEYS):
            say(f"measuring {job.title}")
            rounds = [
                [measure(cluster, job, loaded, options.runtime, directory) for loaded in (devices, devices[:1])]
                for _ in range(options.rounds)
            ]
            ten, one = map(median_low, zip(*rounds, strict=True))
            figures.append(ratio(f"{job.title}: ten volumes / one", ten.rate, one.rate, job.unit, at_least=1))
            for volumes, run in ((VOLUMES, ten), (1, one)):
                times = f"{run.data_process_us:,.0f}", f"{run.chunkserver_us:,.0f}"
                costs.add_row(job.title, str(volumes), f"{run.cores:.1f}", *times)
    print_figures(figures)
    output.console(160).print(costs)
    sys.exit(any("missed" in figure.row() for figure in figures))


if __name__ == "__main__":
    main()
