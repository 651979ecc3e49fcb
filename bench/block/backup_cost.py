"""Measure what backups and restores cost with the default settings, and project that to a year of many volumes.

Four full volumes are backed up together to a slow bucket: completely, without changes, and after 2% of each has changed
in scattered writes of 256 KiB. The difference between the last two grows with the size of a volume, and the rest does
not. The exit status is 1 if the projected nightly pass takes more than four hours, or if a restore differs.
"""

import argparse
import asyncio
import random
import signal
import statistics
import sys
import time
from collections.abc import Awaitable
from pathlib import Path
from typing import NamedTuple

from bench.block.backup_rig import BackupRig, backup_rig, make_content
from bench.cpu_limit import LimitedProcess
from bench.harness import output
from bench.harness.options import at_least
from curve_storage.snapshotclone.steps.context import MAX_UPLOADS
from curve_storage.units import GiB, KiB, MiB
from testkit.playground.cluster import LogFunction, progress, workspace

VOLUMES = 500
VOLUME_GIB = 100
GOAL_HOURS = 4.0
_CHANGED_SHARE = 0.02
_WRITE_BYTES = 256 * KiB
_NIGHTS = 3


class Cost(NamedTuple):
    """What some work has taken. `writes` are the bucket's PUT requests, and `reads` all others.

    `cpu_seconds` count the snapshotclone service, and `cluster_cpu_seconds` the MDS and the chunkserver.
    """

    seconds: float
    cpu_seconds: float
    cluster_cpu_seconds: float
    transferred_bytes: float
    reads: float
    writes: float
    added_bytes: float

    def times(self, factor: float) -> Cost:
        return Cost(*(factor * each for each in self))

    def plus(self, other: Cost) -> Cost:
        return Cost(*(one + two for one, two in zip(self, other, strict=True)))

    def minus(self, other: Cost) -> Cost:
        return self.plus(other.times(-1))


def _median(costs: list[Cost]) -> Cost:
    return Cost(*map(statistics.median, zip(*costs, strict=True)))


async def _measure(rig: BackupRig, bucket: Path, paths: list[str], gib: int, say: LogFunction) -> dict[str, Cost]:
    def read_totals() -> Cost:
        requests = rig.link.requests
        cpu_seconds = sum(LimitedProcess(pid, 1).cpu_seconds() for pid in rig.pids)
        stored = sum(path.stat().st_size for path in bucket.glob("volume-backups/*/*") if path.is_file())
        return Cost(
            seconds=time.monotonic(),
            cpu_seconds=cpu_seconds,
            cluster_cpu_seconds=rig.read_cpu_seconds("mds") + rig.read_cpu_seconds("chunkserver"),
            transferred_bytes=rig.read_metric("curve_snapshotclone_transferred_bytes_total"),
            reads=requests.total() - requests["PUT"],
            writes=requests["PUT"],
            added_bytes=stored,
        )

    async def measure(title: str, *works: Awaitable[object]) -> Cost:
        before = read_totals()
        await asyncio.gather(*works)
        cost = read_totals().minus(before)
        say(f"{title}: {cost}; at most {rig.read_peak_memory() / MiB:.0f} MiB of memory so far")
        return cost

    async def back_up_all(name: str) -> Cost:
        return await measure(name, *(rig.back_up(path, name) for path in paths))

    first = await back_up_all("first")
    rng = random.Random(1)
    places = range(0, gib * GiB, _WRITE_BYTES)
    idle_nights = []
    nights = []
    for night in range(_NIGHTS):
        idle_nights.append(await back_up_all(f"idle-{night}"))
        for path in paths:
            offsets = rng.sample(places, round(_CHANGED_SHARE * len(places)))
            await rig.write(path, {at: make_content(f"{path} {night} {at}", _WRITE_BYTES) for at in offsets})
        nights.append(await back_up_all(f"night-{night}"))
    restore = await measure("restore", rig.restore(f"{paths[0]}@night-{_NIGHTS - 1}", "/restored", instant=True))
    await rig.compare_and_delete("/restored", paths[0])

    groups = VOLUMES / len(paths)
    scale = VOLUME_GIB / gib
    idle = _median(idle_nights)
    nightly = idle.plus(_median(nights).minus(idle).times(scale)).times(groups)
    return {
        "First backups": first.times(scale * groups),
        "One night": nightly,
        "365 nights": nightly.times(365),
        "Restoring one volume": restore.times(scale),
    }


async def _run(directory: Path, options: argparse.Namespace, say: LogFunction) -> dict[str, Cost]:
    paths = [f"/bench-{number}" for number in range(options.volumes)]
    async with backup_rig(directory, len(paths) * options.gib * GiB, options.latency, say) as rig:
        for path in paths:
            await rig.create(path, options.gib * GiB)
        await rig.run_instances(options.instances)
        return await _measure(rig, directory / "buckets" / "bucket", paths, options.gib, say)


def _show(costs: dict[str, Cost]) -> None:
    title = f"{VOLUMES} volumes of {VOLUME_GIB} GiB"
    table = output.columns(
        (title, "hours", "core hours", "cluster's", "GiB moved", "GET and LIST", "PUT", "GiB added"), left=(title,)
    )
    for name, cost in costs.items():
        hours = (f"{seconds / 3600:,.1f}" for seconds in (cost.seconds, cost.cpu_seconds, cost.cluster_cpu_seconds))
        counts = (cost.transferred_bytes / GiB, cost.reads, cost.writes, cost.added_bytes / GiB)
        table.add_row(name, *hours, *(f"{each:,.0f}" for each in counts))
    output.console(160).print(table)


def parse_arguments(argv: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.block.backup_cost", description=__doc__)
    parser.add_argument("--gib", type=at_least(1), default=4, help="the size of each measured volume")
    parser.add_argument("--volumes", type=at_least(1), default=MAX_UPLOADS, help="the number of measured volumes")
    parser.add_argument("--instances", type=at_least(1), default=1, help="the number of snapshotclone processes")
    parser.add_argument("--latency", type=at_least(0.0), default=0.1, help="the bucket's delay in seconds")
    parser.add_argument("--dir", type=Path, help="a directory with room for eight times a volume")
    return parser.parse_args(argv)


def main() -> None:
    options = parse_arguments()
    say = progress()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with workspace(options.dir, say) as directory:
        costs = asyncio.run(_run(directory, options, say))
    _show(costs)
    sys.exit(costs["One night"].seconds > GOAL_HOURS * 3600)


if __name__ == "__main__":
    main()
