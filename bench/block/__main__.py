"""Compare block volumes with the raw disk that stores them (`make bench NAME=block`). Requires root and fio.

The benchmark starts a playground with TLS and three replicas on the disk of --dir. It runs the same fio jobs on:
- raw: a file on the disk. Its writes may reach only the disk's cache, so `raw_sync` repeats them with O_SYNC.
- bare, unsynced: a minimal three-way replicator without TLS, with and without syncs (see `bench.block.baseline`).
- fuse: a volume that is attached as a loop device over FUSE.
- nbd: a volume that is served over NBD.

Curve's volumes are large and have had a snapshot (see `bench.harness.used_volume`). The other targets show what the
machine can do at best, so all their jobs run on the small area, and only for a few seconds.

It prints a table and writes `build/bench.json` as {job: {target: value}}, in IOPS, or in MiB/s for the 1 MiB jobs.
`costs` has the CPU time per request and the checkpoints of the fuse and nbd targets. Only ratios within one run are
comparable across machines, so the goal of every job is a share of the `bare` target.
"""

import argparse
import math
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from rich.table import Table

from bench.block import baseline
from bench.harness import output, used_volume
from bench.harness.block_jobs import JOBS, KEYS, Job, Result, fill, run
from bench.harness.goals import FUSE_OF_NBD, OF_BASELINE, verdict
from bench.harness.steps import Meter, Step
from curve_storage.units import GiB
from testkit.playground.cluster import benchmark_cluster, progress, require, workspace

TARGETS = ("raw", "bare", "unsynced", "fuse", "nbd")
COST_TITLES = ("CPU µs/OP", "BUSIEST THREAD", "CHECKPOINTS")
_MAX_REFERENCE_SECONDS = 5.0
"""The longest runtime on the targets other than Curve, which have no checkpoints to wait for."""


class Bench:
    """Runs the selected fio jobs on the selected targets and collects the results."""

    def __init__(self, options: argparse.Namespace, report: Callable[[str], None]) -> None:
        self.options = options
        self.log = report
        self.results: dict[str, dict[str, Any]] = {}
        self.jobs = [job for job in JOBS if not options.jobs or job.key in options.jobs]

    def all(self, directory: Path) -> None:
        if "raw" in self.options.targets:
            self._raw(directory)
        for target in ("bare", "unsynced"):
            if target in self.options.targets:
                self._bare(directory, target)
        for target in ("fuse", "nbd"):
            if target in self.options.targets:
                self._volume(directory, target)

    def _raw(self, directory: Path) -> None:
        file = directory / "raw.dat"
        self.log("raw disk: filling")
        fill("raw", str(file), size=self.options.size, report=directory / "fill.json")
        for job in self.jobs:
            self._record(job, "raw", self._run(job, "raw", str(file), directory))
            if job.writes and "--fsync=1" not in job.arguments:
                result = self._run(job, "raw", str(file), directory, ("--sync=1",))
                self.results[job.key]["raw_sync"] = round(result.value, 1)
        file.unlink()

    def _bare(self, directory: Path, target: str) -> None:
        """Measure the baseline replicator. Read-only jobs are skipped for "unsynced", because they never sync."""
        with baseline.serve(directory, self.options.size, synced=target == "bare") as place:
            self.log(f"{target}: filling")
            fill("nbd", place, size=self.options.size, report=directory / "fill.json")
            for job in self.jobs:
                if target == "bare" or job.writes:
                    self._record(job, target, self._run(job, target, place, directory))

    def _volume(self, directory: Path, target: str) -> None:
        areas = used_volume.Areas(large=self.options.volume_size, small=self.options.size)
        with benchmark_cluster(
            directory, self.log, disk_size=used_volume.pool_size(areas.large), sparse=True
        ) as cluster:
            place = cluster.attach(target, math.ceil(areas.large / GiB), "/bench")
            self.log(f"{target}: filling {place}")
            volume = used_volume.UsedVolume(target, place, areas, directory / "fio.json")
            volume.prepare(partial(used_volume.take_snapshot, cluster, "/bench"))
            meter = Meter(cluster.playground.directory, cluster.playground)
            meter.calibrate()
            for job in self.jobs:
                costs = meter.measure(Step(job.title, 0, partial(self._run_on_volume, job, volume)))
                self.results[job.key].setdefault("costs", {})[target] = {key: round(costs[key], 4) for key in costs}

    def _run_on_volume(self, job: Job, volume: used_volume.UsedVolume) -> Result:
        result = volume.run(job, self.options.runtime)
        self._record(job, volume.target, result)
        return result

    def _record(self, job: Job, target: str, result: Result) -> None:
        entry = self.results.setdefault(job.key, {})
        entry[target] = round(result.value, 1)
        entry.setdefault("latency_us", {})[target] = {
            "mean": round(result.mean_us, 1),
            "p99": round(result.p99_us, 1),
            "max": round(result.max_us, 1),
        }
        self.log(f"{target} {job.key}: {result.value:,.0f} {job.unit}")

    def _run(self, job: Job, target: str, place: str, directory: Path, extra: tuple[str, ...] = ()) -> Result:
        # Flush first, so that writeback from earlier jobs does not disturb this one.
        subprocess.run(["sync", "-f", str(directory)], check=True, timeout=300)
        return run(
            job,
            target,
            place,
            size=self.options.size,
            runtime=min(self.options.runtime, _MAX_REFERENCE_SECONDS),
            report=directory / "fio.json",
            extra=extra,
        )


def ratios(found: Mapping[str, Any]) -> dict[str, float]:
    """Return one job's ratios between targets, such as nbd/bare, using `raw_sync` for raw where available."""
    disk = found.get("raw_sync") or found.get("raw")
    shares = {}
    for key, above, below in (
        ("nbd/raw", found.get("nbd"), disk),
        ("fuse/raw", found.get("fuse"), disk),
        ("nbd/bare", found.get("nbd"), found.get("bare")),
        ("fuse/bare", found.get("fuse"), found.get("bare")),
        ("fuse/nbd", found.get("fuse"), found.get("nbd")),
    ):
        if above and below:
            shares[key] = round(above / below, 3)
    return shares


def cost_cells(entry: Mapping[str, Any]) -> list[str]:
    """Return the cells below COST_TITLES for one job's results on the loop device."""
    costs = entry.get("costs", {}).get("fuse")
    if costs is None:
        return ["-"] * len(COST_TITLES)
    return [f"{1000 * costs['total']:,.0f}", f"{1000 * costs['busiest thread']:,.0f}", f"{costs['checkpoints']:.0f}"]


def table(results: dict[str, dict[str, Any]], jobs: list[Job]) -> Table:
    """Format the results with their ratios, goals and the costs of the loop device."""
    titles = [
        "JOB", "RAW", "RAW SYNC", "BARE", "UNSYNCED", "NBD", "/RAW", "/BARE", "GOAL", "",
        "FUSE", "/RAW", "/BARE", "", "/NBD", "", *COST_TITLES,
    ]  # fmt: skip
    out = output.columns(titles, left=("JOB", ""))
    for job in jobs:
        entry = results[job.key]
        shares = ratios(entry)

        def cell(key: str, entry: dict[str, Any] = entry) -> str:
            return f"{entry[key]:,.0f}" if key in entry else "-"

        def share(key: str, shares: dict[str, float] = shares) -> str:
            return f"{100 * shares[key]:.0f} %" if key in shares else ""

        out.add_row(
            f"{job.key} ({job.unit})", cell("raw"), cell("raw_sync"),
            cell("bare"), cell("unsynced"), cell("nbd"), share("nbd/raw"), share("nbd/bare"),
            f"{100 * OF_BASELINE.acceptable:.0f} %", verdict(OF_BASELINE, shares.get("nbd/bare")),
            cell("fuse"), share("fuse/raw"), share("fuse/bare"), verdict(OF_BASELINE, shares.get("fuse/bare")),
            share("fuse/nbd"), verdict(FUSE_OF_NBD, shares.get("fuse/nbd")),
            *cost_cells(entry),
        )  # fmt: skip
    return out


def parse_arguments(argv: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.block", description=(__doc__ or "").splitlines()[0])
    used_volume.add_arguments(parser)
    parser.add_argument(
        "--dir", type=Path, default=None, help="directory on the disk to measure (default: the temporary directory)"
    )
    parser.add_argument(
        "--targets",
        type=output.subset_of(TARGETS),
        default=",".join(TARGETS),
        help="comma-separated subset of " + ",".join(TARGETS),
    )
    parser.add_argument(
        "--jobs", type=output.subset_of(KEYS), default="", help="comma-separated jobs to run (default: all)"
    )
    parser.add_argument("--output", type=Path, default=Path("build/bench.json"))
    return parser.parse_args(argv)


def main() -> None:
    options = parse_arguments()
    require("fio")
    if "\tnbd" not in subprocess.run(["fio", "--enghelp"], capture_output=True, text=True).stdout:
        print("bench: this fio has no nbd engine; leaving out what needs it", file=sys.stderr)
        options.targets = [target for target in options.targets if target in ("raw", "fuse")]
    # Treat SIGTERM like Ctrl-C, so that the playground is torn down.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    report = progress()
    bench = Bench(options, report)
    with workspace(options.dir, report) as directory:
        bench.all(directory)
    output.write(options.output, bench.results)
    out = output.console(220)
    out.print(table(bench.results, bench.jobs))
    out.print(f"written to {options.output}")


if __name__ == "__main__":
    main()
