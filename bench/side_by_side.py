"""Run the same workloads on several systems, and compare Curve with its goals (`make bench NAME=goals`).

All systems run in one sandbox and are measured alternately, so that changes in the machine's speed affect them equally.
`curve` has the default configuration on Kubernetes: mutual TLS, tokens, loop devices, and file data on a replicated
volume. `baseline` is an earlier commit in the same configuration. `curve-cleartext` has the TLS mode AuthenticateOnly,
and runs only the jobs with large requests. `curve-encrypted` has an encrypted file system, and `curve-s3` keeps file
data on an S3 server. These two and the other systems run only the file jobs.

The report has the median rate of each job, the medians of the ratios within each round, and for Curve the CPU time
that each kind of process has spent on the job. Curve's daemons run the packages on PYTHONPATH.
"""

from __future__ import annotations

import argparse
import os
import random
import shutil
import signal
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from rich.table import Table

from bench.block.compare import checkouts, resolve
from bench.harness import goals, output, profilers, two_mount_jobs, volume_jobs
from bench.harness.history import ROOT
from bench.harness.steps import CPU_KINDS, Meter, Step
from bench.peers import ceph, files, gluster, seaweed
from bench.peers.installation import install
from curve_storage.crypto import keyring
from curve_storage.playground import state
from curve_storage.startup.tls_mode import TlsMode
from curve_storage.units import GiB, MiB
from testkit import sandbox
from testkit.playground.cluster import LOG_SIZE, benchmark_cluster, mark_of, progress, require, workspace
from testkit.playground.fs_cluster import is_listening, volume_store, wait_until
from testkit.testcluster.images import wheel
from testkit.testcluster.paths import ClusterPaths

_PEERS: dict[str, type[ceph.Ceph | gluster.Gluster | seaweed.Seaweed]] = {
    "cephfs": ceph.Ceph,
    "gluster": gluster.Gluster,
    "seaweedfs": seaweed.Seaweed,
}
SYSTEMS = ("baseline", "curve", "curve-cleartext", "curve-encrypted", "curve-s3", *_PEERS)
JOBS = (*two_mount_jobs.JOBS, *volume_jobs.JOBS)
_GROUPS = {
    "files": tuple(two_mount_jobs.DEFAULT_JOBS),
    "block": volume_jobs.JOBS,
    "large": ("large_file", "four_large_files", "block_unwritten", "write_1m_qd4", "read_1m_qd4"),
}
_S3_ADDRESS = "127.0.0.1:7070"
_S3_KEY = "benchmark"
_MISSED = "missed"
"""The file by which the sandbox reports a missed goal. Its own exit status reports only failures."""
_TIMEOUT = 7200.0
_POOL_RESERVE = 400 * MiB
_KEEP_SECONDS = 10
"""How long the data of deleted files stays in the store. With the default, the store would have to hold all rounds."""
_PROFILE_HERTZ = 999
_PROFILE_STARTUP_SECONDS = 0.2
"""perf starts to sample a little after it has attached, and would otherwise miss much of a short job."""


@dataclass
class System:
    """A running system, with the jobs that it runs. It has mounts or volumes only if these jobs need them."""

    jobs: list[str]
    meter: Meter
    mounts: tuple[Path, ...]
    volumes: volume_jobs.Volumes | None = None

    def steps(self, job: str, scale: float) -> Iterator[Step]:
        if job in volume_jobs.JOBS:
            assert self.volumes is not None
            yield from self.volumes.steps(job)
            return
        first, second = self.mounts
        name = Path(tempfile.mkdtemp(dir=first)).name
        two_mount_jobs.sync_directory(first)
        wait_until((second / name).exists, f"{second} to show a new directory")
        yield from two_mount_jobs.JOBS[job](first / name, second / name, scale)
        shutil.rmtree(first / name)


@dataclass
class Row:
    """A step and its measurements, by system and round."""

    step: Step
    rounds: dict[str, list[dict[str, float]]] = field(default_factory=dict)

    def medians(self, system: str) -> dict[str, float]:
        rounds = self.rounds.get(system)
        return {key: statistics.median(each[key] for each in rounds) for key in rounds[0]} if rounds else {}

    def ratios(self, other: str) -> list[float]:
        """Return Curve's rate divided by that of another system in each round."""
        pairs = zip(self.rounds.get("curve", ()), self.rounds.get(other, ()), strict=False)
        return [ours["rate"] / theirs["rate"] for ours, theirs in pairs]


def _packages_of(baseline: str) -> Path:
    """Return `baseline` if it is a directory with packages, and otherwise the compiled packages of that commit."""
    if Path(baseline, "curve_storage").is_dir():
        return Path(baseline).absolute()
    target = ROOT / "build" / f"compiled-{resolve(baseline)[:12]}"
    if not target.exists():
        with checkouts(ROOT / "build", [baseline], progress()) as (checkout,):
            wheel.unpack(ClusterPaths.default(), target, checkout)
    return target


def _start_s3(directory: Path) -> None:
    (directory / "buckets" / "bucket").mkdir(parents=True)
    server = [str(ClusterPaths.default().bin / "versitygw"), "--port", _S3_ADDRESS, "--quiet"]
    daemons = sandbox.Daemons(directory / "log")
    daemons.start("s3", [*server, "--access", _S3_KEY, "--secret", _S3_KEY, "posix", str(directory / "buckets")])
    daemons.until("the S3 server", partial(is_listening, _S3_ADDRESS), 60)


def _jobs_of(name: str, selected: list[str]) -> list[str]:
    if name == "curve-cleartext":
        return [job for job in selected if job in _GROUPS["large"]]
    return [job for job in selected if name in ("baseline", "curve") or job in two_mount_jobs.JOBS]


def _start_curve(name: str, options: argparse.Namespace, stack: ExitStack) -> System:
    jobs = _jobs_of(name, options.jobs)
    directory = options.sandbox
    environment = {"AWS_ACCESS_KEY_ID": _S3_KEY, "AWS_SECRET_ACCESS_KEY": _S3_KEY, **volume_jobs.MDS_SETTINGS}
    if name == "baseline":
        environment["PYTHONPATH"] = str(_packages_of(options.baseline))
    has_files = any(job in two_mount_jobs.JOBS for job in jobs)
    store_size = max(1, round(3 * options.scale)) * GiB if has_files and name != "curve-s3" else 0
    log_size = LOG_SIZE if options.scale >= 1 else state.LOG_SIZE
    volumes = volume_jobs.Volumes(jobs, options.rounds, options.scale, directory / f"{name}.json")
    keys = directory / "keys.json" if name == "curve-encrypted" else None
    if keys:
        keys.write_text(keyring.with_new_key(None, os.urandom(keyring.KEY_BYTES)).encode())
    cluster = stack.enter_context(
        benchmark_cluster(
            directory,
            lambda _text: None,
            disk_size=store_size + volumes.size + _POOL_RESERVE,
            metaservers=3 if has_files else 0,
            log_size=log_size,
            tls=TlsMode.AUTHENTICATE_ONLY if name == "curve-cleartext" else TlsMode.ENCRYPT,
            encryption_keys=keys,
            environment=environment,
            suffix=f"-{name}",
        )
    )
    mounts = (directory / f"{name}-1", directory / f"{name}-2") if has_files else ()
    if has_files:
        if store_size:
            layout = cluster.playground.layout()
            store = [stack.enter_context(volume_store(layout, "store", store_size, variables=environment))]
        else:
            store = [f"s3://bucket/{name}", "--endpoint", f"http://{_S3_ADDRESS}"]
        cluster.curve(
            "fs", "create", name, "--keep", str(_KEEP_SECONDS), "--store", *store, *["--encrypted"] * bool(keys)
        )
    for mount in mounts:
        cluster.curve("fs", "mount", name, str(mount))
        stack.callback(cluster.curve, "fs", "umount", "--force", str(mount))
    volumes.attach(cluster, log_size)
    return System(jobs, Meter(cluster.playground.directory, cluster.playground), mounts, volumes)


def _start(name: str, options: argparse.Namespace, stack: ExitStack) -> System:
    if name not in _PEERS:
        return _start_curve(name, options, stack)
    peer = _PEERS[name](options.sandbox / name)
    mounts = peer.mounted(), peer.add_mount("second")
    return System(_jobs_of(name, options.jobs), Meter(options.sandbox / name), mounts)


@contextmanager
def _profiling(title: str, kinds: dict[int, str]) -> Iterator[None]:
    """Profile the daemons with perf during the `with` block, and print their CPU time by library and function."""
    with tempfile.TemporaryDirectory() as directory:
        attached = profilers.sample_native({str(pid): pid for pid in kinds}, Path(directory), _PROFILE_HERTZ)
        try:
            time.sleep(_PROFILE_STARTUP_SECONDS)
            yield
        finally:
            attached.stop()
        samples = profilers.parse_perf_script(profilers.native_samples(Path(directory)), kinds)
    print(title)
    for kind, functions in sorted(samples.items()):
        libraries: Counter[str] = Counter()
        for function, count in functions.items():
            library = function.rpartition("[")[2].removesuffix("]")
            libraries["compiled Curve" if "__mypyc" in library else library.partition(".")[0]] += count
        print(f"  {kind}: {functions.total() / _PROFILE_HERTZ:.2f} s of CPU time")
        for counts in libraries, functions:
            print("   ", ", ".join(f"{name} {share:.0%}" for name, share in profilers.shares(counts, 5)))


def run_jobs(systems: Mapping[str, System], options: argparse.Namespace) -> list[Row]:
    rows: dict[str, Row] = {}
    say = progress()
    rng = random.Random(0)
    for number in range(options.rounds):
        say(f"round {number + 1} of {options.rounds}")
        for job in options.jobs:
            names = [name for name, system in systems.items() if job in system.jobs]
            # The order varies, because a system's background work, such as garbage collection, slows down the next one.
            for name in rng.sample(names, len(names)):
                meter = systems[name].meter
                for step in systems[name].steps(job, options.scale):
                    daemons = meter.daemons() if options.profile else {}
                    with _profiling(f"{name}: {step.title}", daemons) if daemons else nullcontext():
                        found = meter.measure(step)
                    rows.setdefault(step.title, Row(step)).rounds.setdefault(name, []).append(found)
    return list(rows.values())


def rates_table(rows: list[Row], systems: list[str]) -> Table:
    table = output.columns(["RATE", *systems], left=("RATE",))
    for row in rows:
        rates = (row.medians(system).get("rate") for system in systems)
        table.add_row(row.step.title, *("" if rate is None else f"{rate:,.0f}" for rate in rates))
    return table


def costs_table(rows: list[Row]) -> Table:
    """Return the CPU time per unit and the disk writes per byte of each system that has them."""
    writes = ("replica writes", "disk writes")
    titles = ["CPU MILLISECONDS PER UNIT, WRITES PER BYTE", "SYSTEM", "total", *CPU_KINDS, *writes]
    table = output.columns(titles, left=titles[:2])
    for row in rows:
        for system in sorted(row.rounds):
            found = row.medians(system)
            if CPU_KINDS[0] in found:
                found["total"] = sum(found[kind] for kind in CPU_KINDS)
            cells = [f"{found[key]:.3f}" if key in found else "" for key in titles[2:]]
            if any(cells):
                table.add_row(row.step.title, system, *cells)
    return table


def goals_table(rows: list[Row]) -> Table:
    """Return each goal that the run has measured, with its median, its range over the rounds and its verdict."""
    table = output.columns(("GOALS", "JOB", "MEDIAN", "RANGE", "GOAL", ""), left=("GOALS", "JOB", ""))

    def add(what: str, row: Row, values: list[float], goal: float, *, at_most: bool = False) -> None:
        if values:
            median = statistics.median(values)
            is_met = median <= goal if at_most else median >= goal
            figures = f"{median:.2f}", f"{min(values):.2f}-{max(values):.2f}", f"{'≤' if at_most else '≥'} {goal:g}"
            table.add_row(what, row.step.title, *figures, "met" if is_met else "MISSED")

    for row in sorted(rows, key=lambda row: row.step.goal == goals.NO_LOSS):
        add("Rate relative to baseline", row, row.ratios("baseline"), row.step.goal)
    for row in (row for row in rows if row.step.writes_new_data):
        writes = [each["replica writes"] for each in row.rounds.get("curve", ())]
        add("Replica writes per byte", row, writes, goals.MAX_DISK_WRITES, at_most=True)
    for other, goal in ("curve-cleartext", goals.MIN_SHARE_WITH_TLS), ("cephfs", 1), ("gluster", 1):
        for row in (row for row in rows if row.step.is_large):
            add(f"Rate relative to {other}", row, row.ratios(other), goal)
    for row in rows:
        goal = goals.MIN_LARGE_SHARE_ENCRYPTED if row.step.is_large else goals.MIN_SMALL_SHARE_ENCRYPTED
        add("Encrypted relative to plain", row, [1 / each for each in row.ratios("curve-encrypted")], goal)
    return table


def _describe_method(options: argparse.Namespace) -> str:
    sizes = "" if options.scale == 1 else f" at scale {options.scale:g}"
    return (
        f"Medians of {options.rounds} rounds{sizes} on {os.cpu_count()} cores and one disk. "
        "Curve uses TLS and its default store. The others use no TLS."
    )


def _run_in_sandbox(options: argparse.Namespace) -> None:
    sandbox.inside()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    names = [name for name in options.systems if _jobs_of(name, options.jobs)]
    if "curve-s3" in names:
        _start_s3(options.sandbox / "s3")
    say = progress()
    with ExitStack() as stack:
        say(f"starting {', '.join(names)}")
        with ThreadPoolExecutor(len(names)) as pool:
            starting = {name: pool.submit(_start, name, options, stack.enter_context(ExitStack())) for name in names}
        systems = {name: started.result() for name, started in starting.items()}
        for system in systems.values():
            system.meter.calibrate()
        say("all systems are ready")
        rows = run_jobs(systems, options)
        results = {
            row.step.title: {
                name: {key: round(value, 3) for key, value in row.medians(name).items()} for name in sorted(row.rounds)
            }
            for row in rows
        }
        output.write(options.output, {"method": _describe_method(options), "results": results})
        for table in rates_table(rows, names), costs_table(rows), goals_table(rows):
            if table.row_count:
                output.console(200).print(table, "")
        if "baseline" in names and output.has_missed_goal(goals_table(rows)):
            (options.sandbox / _MISSED).touch()
        say("stopping")


def parse_arguments(argv: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.side_by_side", description=__doc__)
    parser.add_argument(
        "--systems", type=output.subset_of(SYSTEMS), default=",".join(SYSTEMS[:3]), help=f"some of {', '.join(SYSTEMS)}"
    )
    parser.add_argument(
        "--jobs",
        type=output.subset_of((*_GROUPS, *JOBS)),
        default="files,block",
        help=f"some of {', '.join(JOBS)}, or of the groups {', '.join(_GROUPS)}",
    )
    parser.add_argument(
        "--baseline",
        default=goals.BASELINE_COMMIT,
        help="the commit of the system `baseline`, which is then compiled, or a directory with its packages",
    )
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--scale", type=float, default=1.0, help="factor for sizes and numbers of files")
    parser.add_argument("--profile", action="store_true", help="print a profile of each job; this needs perf")
    parser.add_argument("--dir", type=Path, help="directory on the disk to measure")
    parser.add_argument("--output", type=Path, default=ROOT / "build" / "side-by-side.json")
    parser.add_argument("--sandbox", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args(argv)
    options.jobs = list(dict.fromkeys(job for name in options.jobs for job in _GROUPS.get(name, (name,))))
    if options.rounds < 1 or not any(_jobs_of(name, options.jobs) for name in options.systems):
        parser.error("select at least one round, and one job that one of the systems runs")
    return options


def main() -> None:
    options = parse_arguments()
    if options.sandbox:
        _run_in_sandbox(options)
        return
    require("fio", "git", "tar", "unshare", *(["perf"] if options.profile else []))
    install({package for system in options.systems for package in files.PACKAGES.get(system, ())})
    if "seaweedfs" in options.systems:
        seaweed.install()
    if "baseline" in options.systems:
        _packages_of(options.baseline)
    with workspace(options.dir, progress()) as directory:
        arguments = ["-m", "bench.side_by_side", *sys.argv[1:], "--sandbox", str(directory)]
        sandbox.run_inside(arguments, mark=mark_of(directory), timeout=_TIMEOUT)
        if (directory / _MISSED).exists():
            sys.exit("bench: a goal was missed")


if __name__ == "__main__":
    main()
