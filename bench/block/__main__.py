"""Compare block volumes with the raw disk that stores them (`make bench NAME=block`). Requires root and fio.

The benchmark starts a playground with TLS and three replicas on the disk of --dir. It runs the same fio jobs on:
- raw: a file on the disk. Its writes may reach only the disk's cache, so `raw_sync` repeats them with O_SYNC.
- bare, unsynced: a minimal three-way replicator without TLS, with and without syncs (see `bench.block.baseline`).
- fuse: a volume that is attached as a loop device over FUSE.
- nbd: a volume that is served over NBD.

It prints a table and writes `build/bench.json` as {job: {target: value}}, in IOPS, or in MiB/s for the 1 MiB jobs.
`cpu_us` and `cpu_us_nbd` give each process's CPU time per request on the fuse and nbd targets. Only ratios within one
run are comparable across machines, so the goal of every job is a share of the `bare` target.
"""

from __future__ import annotations

import argparse
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from rich.table import Table

from bench.block import baseline
from bench.harness import history, output
from bench.harness.block_jobs import JOBS, KEYS, Job, Result, fill, run
from bench.harness.goals import FUSE_OF_NBD, OF_BASELINE, verdict
from bench.harness.history import HISTORY, ratios
from curve_storage.playground.processes import usage
from curve_storage.units import GiB, MiB, format_size, parse_size
from testkit.playground.cluster import BenchmarkCluster, benchmark_cluster, passes, progress, require, workspace

TARGETS = ("raw", "bare", "unsynced", "fuse", "nbd")


class Meter:
    """Reads the CPU time and memory of the cluster's processes, including the volumes' data processes."""

    def __init__(self, cluster: BenchmarkCluster) -> None:
        self._names = cluster.processes()

    def read(self) -> dict[str, float]:
        seconds: dict[str, float] = {}
        for known, name in self._names.items():
            used = usage(known.pid)
            if used is not None:
                seconds[name] = seconds.get(name, 0.0) + used.cpu_seconds
        return seconds

    def memory(self) -> dict[str, int]:
        return {name: used.memory for known, name in self._names.items() if (used := usage(known.pid)) is not None}


class Bench:
    """Runs the selected fio jobs on the selected targets and collects the results."""

    def __init__(self, options: argparse.Namespace, report: Callable[[str], None]) -> None:
        self.options = options
        self.log = report
        self.results: dict[str, dict[str, Any]] = {}
        self.memory: dict[str, int] = {}
        self.jobs = [job for job in JOBS if not options.jobs or job.key in options.jobs]

    def all(self, directory: Path) -> None:
        if "raw" in self.options.targets:
            self._raw(directory)
        for target in ("bare", "unsynced"):
            if target in self.options.targets:
                self._bare(directory, target)
        if {"fuse", "nbd"} & set(self.options.targets):
            self._cluster(directory)

    def _raw(self, directory: Path) -> None:
        file = directory / "raw.dat"
        self.log("raw disk: filling")
        fill("raw", str(file), size=self.options.size, report=directory / "fill.json")
        for job in self.jobs:
            self._one(job, "raw", str(file), directory, None)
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
                    self._one(job, target, place, directory, None)

    def _cluster(self, directory: Path) -> None:
        need = self.options.size // GiB + 2
        with benchmark_cluster(directory, self.log, disk_size=2 * need * GiB) as cluster:
            for target in ("fuse", "nbd"):
                if target in self.options.targets:
                    self._target(cluster, target, need, directory)

    def _target(self, cluster: BenchmarkCluster, target: str, need: int, directory: Path) -> None:
        place = cluster.attach(target, need)
        self.log(f"{target}: filling {place}")
        fill(target, place, size=self.options.size, report=directory / "fill.json", passes=passes(self.options.size))
        meter = Meter(cluster)
        for job in self.jobs:
            self._one(job, target, place, directory, meter)
        self.memory.update({name: size for name, size in meter.memory().items() if name.startswith("chunkserver")})
        cluster.remove(target)

    def _one(self, job: Job, target: str, place: str, directory: Path, meter: Meter | None) -> None:
        before = meter.read() if meter is not None else {}
        result = self._run(job, target, place, directory)
        entry = self.results.setdefault(job.key, {})
        entry[target] = round(result.value, 1)
        entry.setdefault("latency_us", {})[target] = {
            "mean": round(result.mean_us, 1),
            "p99": round(result.p99_us, 1),
            "max": round(result.max_us, 1),
        }
        if meter is not None:
            spent = {name: seconds - before.get(name, 0.0) for name, seconds in meter.read().items()}
            entry["cpu_us" if target == "fuse" else "cpu_us_nbd"] = {
                name: round(seconds * 1e6 / result.operations, 2)
                for name, seconds in sorted(spent.items())
                if seconds > 0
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
            runtime=self.options.runtime,
            report=directory / "fio.json",
            extra=extra,
        )


def table(results: dict[str, dict[str, Any]], jobs: list[Job]) -> Table:
    """Format the results with their ratios, goals and CPU microseconds per request."""
    titles = [
        "JOB", "RAW", "RAW SYNC", "BARE", "UNSYNCED", "NBD", "/RAW", "/BARE", "GOAL", "",
        "FUSE", "/RAW", "/BARE", "", "/NBD", "", "CPU µs/OP: VOLUME", "3 CHUNKSERVERS",
    ]  # fmt: skip
    out = output.columns(titles, left=("JOB", ""))
    for job in jobs:
        entry = results[job.key]
        shares = ratios(entry)

        def cell(key: str, entry: dict[str, Any] = entry) -> str:
            return f"{entry[key]:,.0f}" if key in entry else "-"

        def share(key: str, shares: dict[str, float] = shares) -> str:
            return f"{100 * shares[key]:.0f} %" if key in shares else ""

        cpu = entry.get("cpu_us_nbd") or entry.get("cpu_us") or {}
        servers = sum(value for name, value in cpu.items() if name.startswith("chunkserver"))
        out.add_row(
            f"{job.key} ({job.unit})", cell("raw"), cell("raw_sync"),
            cell("bare"), cell("unsynced"), cell("nbd"), share("nbd/raw"), share("nbd/bare"),
            f"{100 * OF_BASELINE.acceptable:.0f} %", verdict(OF_BASELINE, shares.get("nbd/bare")),
            cell("fuse"), share("fuse/raw"), share("fuse/bare"), verdict(OF_BASELINE, shares.get("fuse/bare")),
            share("fuse/nbd"), verdict(FUSE_OF_NBD, shares.get("fuse/nbd")),
            f"{cpu['volume']:.0f}" if "volume" in cpu else "-", f"{servers:.0f}" if servers else "-",
        )  # fmt: skip
    return out


def parse_arguments(argv: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.block", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--runtime", type=float, default=5.0, help="seconds per job and target")
    parser.add_argument("--size", type=parse_size, default=512 * MiB, help="size of the test area")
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
    parser.add_argument(
        "--record", type=Path, nargs="?", const=HISTORY, default=None, metavar="FILE",
        help="append the results to bench/history.jsonl, or to FILE",
    )  # fmt: skip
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
    if bench.memory:
        out.print(
            "\nmemory: " + ", ".join(f"{name} {format_size(size)}" for name, size in sorted(bench.memory.items()))
        )
    if options.record is not None:
        history.append(options.record, history.entry(history.describe_machine(), history.commit(), bench.results))
        out.print(f"added to {options.record}")
    out.print(f"written to {options.output}")


if __name__ == "__main__":
    main()
