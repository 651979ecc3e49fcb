"""Compare Curve's CPU time per request with that of a minimal replicator in plain Python and in C.

Requires root, fio, cc and OpenSSL's headers. The three systems are measured alternately, and each figure is a median.
It counts the process that serves the device and the three replicas, but not fio or kernel threads.
`make bench NAME=floor` runs this with the compiled build of Curve, which is what the image contains.
"""

import argparse
import os
import signal
import time
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from bench.block.floor.device import PYTHON_COMMAND, Device, compile_c, serve
from bench.block.floor.replicator import DEVICE_SIZE
from bench.harness import block_jobs, output
from bench.harness.options import at_least, create_parser
from curve_storage.consensus.multiraft import group
from curve_storage.units import GiB, MiB
from testkit.playground.cluster import benchmark_cluster, passes, progress, require, workspace
from testkit.playground.proc_stats import cpu_seconds

_LARGE_WRITES = "write_1m_qd4"
_JOBS = [job for job in block_jobs.JOBS if job.key in ("write_4k_qd1", "write_4k_qd32", "read_4k_qd32", _LARGE_WRITES)]
_CURVE = "Curve"
_WAL_SIZE = 256 * MiB
_MAX_ROUNDS = GiB // DEVICE_SIZE - 1
_SETTLE_SECONDS = 0.3
"""The time that the slower follower gets to finish after a job."""


def _measure(job: block_jobs.Job, device: Device, *, offset: int, runtime: float, report: Path) -> float:
    """Run a job on DEVICE_SIZE bytes from `offset`, and return the CPU microseconds per request."""
    before = sum(map(cpu_seconds, device.pids))
    result = block_jobs.run(
        job,
        "fuse",
        device.path,
        size=DEVICE_SIZE,
        runtime=runtime,
        report=report,
        extra=(f"--offset={offset}",),
        once=job.key == _LARGE_WRITES,
    )
    time.sleep(_SETTLE_SECONDS)
    return (sum(map(cpu_seconds, device.pids)) - before) / result.operations * 1e6


def _compare(
    job: block_jobs.Job, devices: Mapping[str, Device], options: argparse.Namespace, report: Path
) -> list[float]:
    """Return the median CPU microseconds per request on each device."""
    costs: dict[str, list[float]] = {name: [] for name in devices}
    for number in range(1, options.rounds + 1):
        for name, device in devices.items():
            # The replicators write large data only once. Curve does that only in unwritten space.
            offset = number * DEVICE_SIZE if name == _CURVE and job.key == _LARGE_WRITES else 0
            costs[name].append(_measure(job, device, offset=offset, runtime=options.runtime, report=report))
    return [median(each) for each in costs.values()]


def parse_arguments(argv: list[str] | None = None) -> argparse.Namespace:
    parser = create_parser("bench.block.floor", __doc__, rounds=3)
    parser.add_argument("--runtime", type=at_least(0.001), default=1.5, help="seconds per fio run")
    options = parser.parse_args(argv)
    if options.rounds > _MAX_ROUNDS:
        parser.error(f"--rounds must be at most {_MAX_ROUNDS}")
    return options


def main() -> None:
    options = parse_arguments()
    say = progress()
    require("fio")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    titles = ["CPU µs per request", _CURVE, "Python", "C", "Curve / Python", "Curve / C", "Python / C"]
    table = output.columns(titles, left=titles[:1])
    with workspace(options.dir, say) as directory, ExitStack() as stack:
        report = directory / "fio.json"
        c_command = compile_c(directory)
        cluster = stack.enter_context(benchmark_cluster(directory, say, disk_size=1536 * MiB, log_size=_WAL_SIZE))
        volume = cluster.attach("fuse", 1)
        pids = [each.pid for each, name in cluster.processes().items() if name == "volume" or "chunkserver" in name]
        devices = {
            _CURVE: Device(volume, pids),
            "Python": stack.enter_context(serve(PYTHON_COMMAND, directory / "python")),
            "C": stack.enter_context(serve(c_command, directory / "c")),
        }
        for name, device in devices.items():
            count = 1 + passes(DEVICE_SIZE, _WAL_SIZE) if name == _CURVE else 1
            block_jobs.fill("fuse", device.path, size=DEVICE_SIZE, report=report, passes=count)
            # Large writes bypass the page cache, in which the small requests are to find their blocks.
            block_jobs.fill("fuse", device.path, size=DEVICE_SIZE, report=report, pattern=("--rw=read", "--bs=128k"))
        for job in _JOBS:
            say(job.title)
            curve, python, c = _compare(job, devices, options, report)
            ratios = (curve / python, curve / c, python / c)
            table.add_row(job.title, *(f"{each:,.0f}" for each in (curve, python, c)), *(f"{r:.1f}" for r in ratios))
    console = output.console(120)
    console.print(table)
    build = "not compiled" if str(group.__file__).endswith(".py") else "compiled"
    console.print(f"Curve is {build}. The load average is {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores.")


if __name__ == "__main__":
    main()
