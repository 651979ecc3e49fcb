"""Measure how the rates of a backup and a restore grow with the instances of the snapshotclone service. Requires root.

One volume is backed up and restored by one instance, and then by three. Each process gets the same small share of a
core, so that a small machine stands in for several. The exit status is 1 if a goal is missed or a restore differs.
"""

import argparse
import asyncio
import signal
import sys
from pathlib import Path

from bench import cpu_limit
from bench.block.backup_rig import backup_rig
from bench.block.snapshots import Figure, print_figures, ratio
from bench.harness.options import at_least
from curve_storage.units import GiB, MiB
from testkit.playground.cluster import LogFunction, progress, workspace

INSTANCES = (1, 3)
GOAL = 2.5
_VOLUME = "/bench"
_JOBS = ("Backup", "Restore", "Instant restore")


async def _measure(directory: Path, options: argparse.Namespace, say: LogFunction) -> list[Figure]:
    size = options.gib * GiB
    rates: dict[tuple[str, int], float] = {}
    async with backup_rig(directory, size, options.latency, say) as rig:
        await rig.create(_VOLUME, size)
        for count in INSTANCES:
            await rig.run_instances(count)
            for job in _JOBS:
                with cpu_limit.limited(rig.pids, options.cores):
                    if job == "Backup":
                        seconds = await rig.back_up(_VOLUME, f"by-{count}", full=True)
                    else:
                        seconds = await rig.restore(f"{_VOLUME}@by-{count}", "/restored", instant=job != "Restore")
                rates[job, count] = size / MiB / seconds
                say(f"{job} with {count} of {max(INSTANCES)} instances: {rates[job, count]:.1f} MiB/s")
                say(f"no instance has used more than {rig.read_peak_memory() / MiB:.0f} MiB of memory")
                if job != "Backup":
                    await rig.compare_and_delete("/restored", _VOLUME)
    few, many = INSTANCES
    return [
        ratio(f"{job} with {many} instances / with {few}", rates[job, many], rates[job, few], "MiB/s", at_least=GOAL)
        for job in _JOBS
    ]


def parse_arguments(argv: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.block.backup_scale_out", description=__doc__)
    parser.add_argument("--gib", type=at_least(1), default=1, help="the size of the volume")
    parser.add_argument("--cores", type=at_least(0.01), default=0.04, help="the CPU limit of each instance")
    parser.add_argument("--latency", type=at_least(0.0), default=0.1, help="the bucket's delay in seconds")
    parser.add_argument("--dir", type=Path, help="a directory with room for five times the volume")
    return parser.parse_args(argv)


def main() -> None:
    options = parse_arguments()
    say = progress()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with workspace(options.dir, say) as directory:
        figures = asyncio.run(_measure(directory, options, say))
    print_figures(figures)
    sys.exit(any("missed" in figure.row() for figure in figures))


if __name__ == "__main__":
    main()
