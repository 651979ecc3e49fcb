"""Compare builds and configurations of Curve with each other and with its goals (`make bench NAME=goals`).

All systems run in one sandbox and are measured alternately, so that changes in the machine's speed affect them equally.
`curve` has the default configuration on Kubernetes: mutual TLS, tokens, loop devices, and file data on a replicated
volume. `baseline` is an earlier commit in the same configuration. `curve-cleartext` has the TLS mode AuthenticateOnly,
and runs only jobs with large requests. `curve-multicore` has four processes for each disk, and runs only the jobs
that have a goal for the busiest thread. `curve-encrypted` has an encrypted file system, and `curve-s3` keeps file data
on an S3 server. These two run only the file jobs.

The file jobs and the volume jobs run one after the other on separate clusters, which halves the disk space that a run
needs. `bench.harness.comparison` has the goals and the report. Curve's daemons run the packages on PYTHONPATH.
"""

import argparse
import os
import random
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from bench.harness import commits, comparison, output, profilers, two_mount_jobs, volume_jobs
from bench.harness.comparison import Row
from bench.harness.provenance import ROOT
from bench.harness.steps import Meter, Step
from curve_storage.crypto import keyring
from curve_storage.playground.layout import LOG_SEGMENT
from curve_storage.startup.tls_mode import TlsMode
from curve_storage.units import GiB, MiB
from testkit import sandbox
from testkit.playground.cluster import LOG_SIZE, benchmark_cluster, mark_of, progress, require, workspace
from testkit.playground.fs_cluster import is_listening, volume_store
from testkit.testcluster.paths import ClusterPaths

SYSTEMS = ("baseline", "curve", "curve-cleartext", "curve-multicore", "curve-encrypted", "curve-s3")
JOBS = (*two_mount_jobs.JOBS, *volume_jobs.JOBS)
_LARGE_FILE_JOBS = ("large_file", "four_large_files")
_GROUPS = {
    "files": tuple(two_mount_jobs.DEFAULT_JOBS),
    "block": volume_jobs.JOBS,
    "large": (*_LARGE_FILE_JOBS, "writes_after_snapshot", "write_1m_qd4", "read_1m_qd4"),
    "areas": ("read_4k_qd32", "small_area_reads", *volume_jobs.SUSTAINED_JOBS),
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
_say = progress()


@dataclass
class System:
    """A running system, with the jobs that it runs. It has either mounts or volumes."""

    jobs: list[str]
    meter: Meter
    mounts: tuple[Path, ...] = ()
    volumes: volume_jobs.Volumes | None = None

    def steps(self, job: str, scale: float) -> Iterator[Step]:
        if self.volumes is not None:
            yield from self.volumes.steps(job)
            return
        first, second = self.mounts
        yield from two_mount_jobs.steps_in_new_directory(job, first, second, scale)


_Start = Callable[[str, list[str], argparse.Namespace, ExitStack], System]
"""Starts the named system for some jobs, and registers its cleanup."""


def _start_s3(directory: Path) -> None:
    (directory / "buckets" / "bucket").mkdir(parents=True)
    server = [str(ClusterPaths.default().bin / "versitygw"), "--port", _S3_ADDRESS, "--quiet"]
    daemons = sandbox.Daemons(directory / "log")
    daemons.start("s3", [*server, "--access", _S3_KEY, "--secret", _S3_KEY, "posix", str(directory / "buckets")])
    daemons.until("the S3 server", partial(is_listening, _S3_ADDRESS), 60)


def jobs_of(name: str, options: argparse.Namespace) -> list[str]:
    """Return those of the selected jobs that a system runs."""
    runs: Sequence[str]
    if name == "curve":
        runs = JOBS
    elif name == "baseline":
        # Two systems cannot alternate in a sustained job.
        runs = [job for job in JOBS if job not in volume_jobs.SUSTAINED_JOBS or "curve" not in options.systems]
    elif name == "curve-cleartext":
        # Only its file jobs have goals, and the volumes of a third cluster would need much more space.
        runs = _LARGE_FILE_JOBS if "baseline" in options.systems else _GROUPS["large"]
    elif name == "curve-multicore":
        runs = ("writes_after_snapshot", "ten_volumes", "four_large_files")
    else:
        runs = list(two_mount_jobs.JOBS)
    return [job for job in options.jobs if job in runs]


def _environment(name: str, options: argparse.Namespace) -> dict[str, str]:
    """Return the variables for the daemons and the CLI of one of Curve's systems."""
    environment = {"AWS_ACCESS_KEY_ID": _S3_KEY, "AWS_SECRET_ACCESS_KEY": _S3_KEY}
    if name == "baseline":
        environment["PYTHONPATH"] = str(commits.packages_of(options.baseline))
    return environment


def _tls_mode(name: str) -> TlsMode:
    return TlsMode.AUTHENTICATE_ONLY if name == "curve-cleartext" else TlsMode.ENCRYPT


def _disk_processes(name: str, log_size: int) -> tuple[int, int]:
    """Return a system's processes per disk, and the size of each one's WAL. Together, the WALs have `log_size`."""
    count = comparison.MULTICORE_PROCESSES if name == "curve-multicore" else 1
    return count, max(4 * LOG_SEGMENT, log_size // count)


def _start_for_volumes(name: str, jobs: list[str], options: argparse.Namespace, stack: ExitStack) -> System:
    plan = volume_jobs.Plan(jobs, rounds=options.rounds, runtime=options.runtime, scale=options.volume_scale)
    processes, log_size = _disk_processes(name, plan.log_size)
    cluster = stack.enter_context(
        benchmark_cluster(
            options.sandbox,
            lambda _text: None,
            disk_size=plan.disk_size,
            sparse=True,
            log_size=log_size,
            processes_per_disk=processes,
            tls=_tls_mode(name),
            environment=_environment(name, options) | volume_jobs.MDS_SETTINGS,
            suffix=f"-{name}",
        )
    )
    directory = options.sandbox / f"{name}-volumes"
    directory.mkdir()
    volumes = volume_jobs.Volumes(plan, cluster, directory)
    volumes.prepare(stack)
    return System(jobs, Meter(cluster.playground.directory, cluster.playground), volumes=volumes)


def _start_for_files(name: str, jobs: list[str], options: argparse.Namespace, stack: ExitStack) -> System:
    directory = options.sandbox
    environment = _environment(name, options)
    store_size = 0 if name == "curve-s3" else max(1, round(3 * options.scale)) * GiB
    keys = directory / "keys.json" if name == "curve-encrypted" else None
    if keys:
        keys.write_text(keyring.with_new_key(None, os.urandom(keyring.KEY_BYTES)).encode())
    processes, log_size = _disk_processes(name, LOG_SIZE)
    cluster = stack.enter_context(
        benchmark_cluster(
            directory,
            lambda _text: None,
            disk_size=store_size + processes * _POOL_RESERVE,
            log_size=log_size,
            processes_per_disk=processes,
            metaservers=3,
            tls=_tls_mode(name),
            encryption_keys=keys,
            environment=environment,
            suffix=f"-{name}",
        )
    )
    if store_size:
        layout = cluster.playground.layout()
        store = [stack.enter_context(volume_store(layout, "store", store_size, variables=environment))]
    else:
        store = [f"s3://bucket/{name}", "--endpoint", f"http://{_S3_ADDRESS}"]
    cluster.curve("fs", "create", name, "--keep", str(_KEEP_SECONDS), "--store", *store, *["--encrypted"] * bool(keys))
    mounts = directory / f"{name}-1", directory / f"{name}-2"
    for mount in mounts:
        cluster.curve("fs", "mount", name, str(mount))
        stack.callback(cluster.curve, "fs", "umount", "--force", str(mount))
    return System(jobs, Meter(cluster.playground.directory, cluster.playground), mounts)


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


def _run_rounds(systems: Mapping[str, System], jobs: Sequence[str], options: argparse.Namespace) -> dict[str, Row]:
    """Run all rounds of some jobs, and return their rows by title."""
    rows: dict[str, Row] = {}
    rng = random.Random(0)
    for number in range(options.rounds):
        _say(f"round {number + 1} of {options.rounds}: {', '.join(jobs)}")
        for job in jobs:
            names = [name for name, system in systems.items() if job in system.jobs]
            # The order varies, because a system's background work, such as garbage collection, slows down the next one.
            for name in rng.sample(names, len(names)):
                meter = systems[name].meter
                for step in systems[name].steps(job, options.scale):
                    daemons = meter.daemons() if options.profile else {}
                    with _profiling(f"{name}: {step.title}", daemons) if daemons else nullcontext():
                        found = meter.measure(step)
                    rows.setdefault(step.title, Row(step)).rounds.setdefault(name, []).append(found)
    return rows


def _run_part(
    start: _Start, phases: Sequence[Sequence[str]], options: argparse.Namespace, rows: dict[str, Row]
) -> None:
    """Start the systems that run any job of `phases`, add each phase's results to `rows`, and stop the systems."""
    known = [job for phase in phases for job in phase]
    selected = {name: [job for job in jobs_of(name, options) if job in known] for name in options.systems}
    selected = {name: jobs for name, jobs in selected.items() if jobs}
    if not selected:
        return
    # The pool must outlive the systems, because PostgreSQL is killed when the thread that started it exits.
    with ThreadPoolExecutor(len(selected)) as pool, ExitStack() as stack:
        _say(f"starting {', '.join(selected)}")
        starting = {
            name: pool.submit(start, name, jobs, options, stack.enter_context(ExitStack()))
            for name, jobs in selected.items()
        }
        # If one fails to start, the cleanup must not begin while others are still starting.
        wait(starting.values())
        systems = {name: started.result() for name, started in starting.items()}
        for system in systems.values():
            system.meter.calibrate()
        for phase in phases:
            if jobs := [job for job in phase if job in options.jobs]:
                rows |= _run_rounds(systems, jobs, options)
        _say("stopping")


def _describe_method(options: argparse.Namespace) -> str:
    sizes = "" if options.scale == 1 else f" at scale {options.scale:g}"
    if options.volume_scale != 1:
        sizes += f" with volumes at scale {options.volume_scale:g}"
    return f"Medians of {options.rounds} rounds{sizes} on {os.cpu_count()} cores and one disk."


def _run_in_sandbox(options: argparse.Namespace) -> None:
    sandbox.inside()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if "curve-s3" in options.systems:
        _start_s3(options.sandbox / "s3")
    rows: dict[str, Row] = {}
    try:
        _run_part(_start_for_files, [list(two_mount_jobs.JOBS)], options, rows)
        _run_part(_start_for_volumes, volume_jobs.PHASES, options, rows)
    finally:
        # A failure must not lose the results of the earlier phases.
        if rows:
            _report(rows, options)


def _report(rows: comparison.Rows, options: argparse.Namespace) -> None:
    results = {
        title: {name: {key: round(value, 3) for key, value in row.medians(name).items()} for name in sorted(row.rounds)}
        for title, row in rows.items()
    }
    output.write(options.output, {"method": _describe_method(options), "results": results})
    tables = [comparison.rates_table(rows, options.systems), comparison.costs_table(rows)]
    if options.goals:
        tables.append(comparison.goals_table(rows))
        if "baseline" in options.systems and output.has_missed_goal(tables[-1]):
            (options.sandbox / _MISSED).touch()
    for table in tables:
        if table.row_count:
            output.console(240).print(table, "")


def parse_arguments(argv: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.side_by_side", description=__doc__)
    parser.add_argument(
        "--systems", type=output.subset_of(SYSTEMS), default=",".join(SYSTEMS[:4]), help=f"some of {', '.join(SYSTEMS)}"
    )
    parser.add_argument(
        "--jobs",
        type=output.subset_of((*_GROUPS, *JOBS)),
        default="files,block",
        help=f"some of {', '.join(JOBS)}, or of the groups {', '.join(_GROUPS)}",
    )
    parser.add_argument(
        "--baseline",
        default=comparison.BASELINE_COMMIT,
        help="the commit of the system `baseline`, which is then compiled, or a directory with its packages or sources",
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--scale", type=float, default=1.0, help="factor for sizes and numbers of files")
    parser.add_argument(
        "--volume-scale", type=float, default=1.0, help="factor for sizes of volumes and durations of sustained jobs"
    )
    parser.add_argument("--runtime", type=float, default=1.0, help="seconds per round of the other jobs on volumes")
    parser.add_argument("--no-goals", dest="goals", action="store_false", help="do not check the goals")
    parser.add_argument("--profile", action="store_true", help="print a profile of each job; this needs perf")
    parser.add_argument("--dir", type=Path, help="directory on the disk to measure")
    parser.add_argument("--output", type=Path, default=ROOT / "build" / "side-by-side.json")
    parser.add_argument("--sandbox", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args(argv)
    options.jobs = list(dict.fromkeys(job for name in options.jobs for job in _GROUPS.get(name, (name,))))
    if options.rounds < 1 or not any(jobs_of(name, options) for name in options.systems):
        parser.error("select at least one round, and one job that one of the systems runs")
    return options


def main() -> None:
    options = parse_arguments()
    if options.sandbox:
        _run_in_sandbox(options)
        return
    require("fio", "git", "tar", "unshare", *(["perf"] if options.profile else []))
    if "pgbench" in options.jobs:
        require("mkfs.xfs", "pgbench")
    if "baseline" in options.systems:
        commits.verify(commits.packages_of(options.baseline))
    with workspace(options.dir, progress()) as directory:
        # PostgreSQL refuses to run as root.
        directory.chmod(0o711)
        arguments = ["-m", "bench.side_by_side", *sys.argv[1:], "--sandbox", str(directory)]
        sandbox.run_inside(arguments, mark=mark_of(directory), timeout=_TIMEOUT)
        if (directory / _MISSED).exists():
            sys.exit("bench: a goal was missed")


if __name__ == "__main__":
    main()
