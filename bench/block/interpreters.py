"""Compare Python interpreters by the rate and the CPU time of block requests.

    python -m bench.block.interpreters /opt/3.13/bin/python=build/3.13 /opt/3.14/bin/python=build/3.14

Each argument names an interpreter that has Curve's dependencies, and a directory with Curve's packages for it. Each
gets a cluster, and the clusters are loaded in turn. The ratios are medians over the rounds, relative to the first one.
"""

import argparse
import signal
import statistics
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from bench.harness import block_jobs, output
from curve_storage.units import GiB, MiB
from testkit.playground import proc_stats
from testkit.playground.cluster import BenchmarkCluster, benchmark_cluster, progress, require, workspace

SIZE = 64 * MiB
"""The size in bytes of the area that the jobs read and write."""


class Sample(NamedTuple):
    """The result of one round. `cpu_us` is the time per request in the chunkservers and the data process."""

    rate: float
    cpu_us: float


def start(build: str, directory: Path, suffix: str, stack: ExitStack) -> tuple[BenchmarkCluster, str]:
    """Start a cluster for the argument `build`, and return it with the loop device of a filled volume."""
    python, _, packages = build.partition("=")
    environment = {"PYTHONPATH": str(Path(packages).absolute())}
    # A playground starts its daemons with the interpreter that runs it.
    with mock.patch.object(sys, "executable", python):
        running = benchmark_cluster(
            directory, lambda _text: None, disk_size=2 * GiB, environment=environment, suffix=suffix
        )
        cluster = stack.enter_context(running)
        device = cluster.attach("fuse", 1)
    block_jobs.fill("fuse", device, size=SIZE, report=directory / "fill.json")
    return cluster, device


def measure(job: block_jobs.Job, cluster: BenchmarkCluster, device: str, runtime: float, report: Path) -> Sample:
    names = {known: name for known, name in cluster.processes().items() if name.startswith(("chunkserver", "volume"))}
    before = proc_stats.read(names)
    result = block_jobs.run(job, "fuse", device, size=SIZE, runtime=runtime, report=report)
    seconds = sum(usage.cpu for usage in proc_stats.spent(before, proc_stats.read(names), names).values())
    return Sample(result.value, seconds * 1e6 / result.operations)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.block.interpreters", description=__doc__.splitlines()[0])
    parser.add_argument("builds", nargs="+", metavar="PYTHON=PACKAGES")
    parser.add_argument("--jobs", type=output.subset_of(block_jobs.KEYS), default="write_4k_qd1,read_4k_qd1")
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--runtime", type=float, default=1.0, help="seconds per job and round")
    parser.add_argument("--dir", type=Path, default=None, help="directory on the disk to measure")
    options = parser.parse_args()
    require("fio")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    table = output.columns(("JOB", "BUILD", "RATE", "RATIO", "CPU µs", "RATIO"), left=("JOB", "BUILD"))
    with workspace(options.dir, progress()) as directory, ExitStack() as stack:
        clusters = {build: start(build, directory, str(n), stack) for n, build in enumerate(options.builds)}
        for job in (job for job in block_jobs.JOBS if job.key in options.jobs):
            samples: dict[str, list[Sample]] = {build: [] for build in clusters}
            for number in range(options.rounds):
                for build in reversed(clusters) if number % 2 else clusters:
                    samples[build].append(measure(job, *clusters[build], options.runtime, directory / "fio.json"))
            for build, own in samples.items():
                pairs = list(zip(own, samples[options.builds[0]], strict=True))
                table.add_row(
                    job.key,
                    build,
                    f"{statistics.median(each.rate for each in own):,.0f}",
                    f"{statistics.median(each.rate / first.rate for each, first in pairs):.2f}",
                    f"{statistics.median(each.cpu_us for each in own):,.0f}",
                    f"{statistics.median(each.cpu_us / first.cpu_us for each, first in pairs):.2f}",
                )
    output.console(200).print(table)


if __name__ == "__main__":
    main()
