"""Run the same workloads on two mounts each of several shared file systems (`make bench-side-by-side`).

All systems run in one sandbox and are measured alternately, so that changes in the machine's speed affect them equally.
`curve` stores its data on a replicated volume. `curve-s3` and `baseline`, an earlier commit, share one S3 server.
The report has the median rate of each job, and for Curve the CPU time that each kind of process has spent on it.
"""

from __future__ import annotations

import argparse
import os
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any

from bench.block.compare import checkouts, resolve
from bench.harness import output, proc_stats, profilers
from bench.harness.cluster import mark_of, progress, require, workspace
from bench.harness.fs_cluster import is_listening, volume_store, wait_until
from bench.harness.history import ROOT
from bench.harness.two_mount_jobs import DEFAULT_JOBS, JOBS, Step, sync_directory
from bench.peers import ceph, files, gluster, sandbox, seaweed
from bench.peers.installation import install
from curve_storage.playground.cluster import Playground
from curve_storage.units import GiB
from e2e.testcluster.images import wheel
from e2e.testcluster.paths import ClusterPaths

_PEERS: dict[str, type[ceph.Ceph | gluster.Gluster | seaweed.Seaweed]] = {
    "cephfs": ceph.Ceph,
    "gluster": gluster.Gluster,
    "seaweedfs": seaweed.Seaweed,
}
SYSTEMS = ("baseline", "curve-s3", "curve", *_PEERS)
_PROCESS_KINDS = {
    "mounts": ("volumehost",),
    "metaservers": ("metaserver",),
    "store": ("versitygw", "objectserver", "chunkserver"),
}
"""The kinds of processes whose CPU time is reported, each with words of their command lines."""
_S3_ADDRESS, _S3_KEY = "127.0.0.1:7070", "benchmark"
_TIMEOUT = 7200.0
_PROFILE_HERTZ = 999
_PROFILE_STARTUP_SECONDS = 0.2
"""perf starts to sample a little after it has attached, and would otherwise miss much of a short job."""

Results = dict[str, dict[str, list[dict[str, float]]]]
"""The measurements of each round, by job title and system."""


def _build_of(commit: str) -> Path:
    """Return a directory with the compiled packages of a commit, and build it unless it exists."""
    target = ROOT / "build" / f"compiled-{resolve(commit)[:12]}"
    if not target.exists():
        with checkouts(ROOT / "build", [commit], progress()) as (checkout,):
            wheel.unpack(ClusterPaths.default(), target, checkout)
    return target


def _start_s3(directory: Path) -> None:
    (directory / "buckets" / "bucket").mkdir(parents=True)
    server = [str(ClusterPaths.default().bin / "versitygw"), "--port", _S3_ADDRESS, "--quiet"]
    daemons = sandbox.Daemons(directory / "log")
    daemons.start("s3", [*server, "--access", _S3_KEY, "--secret", _S3_KEY, "posix", str(directory / "buckets")])
    daemons.until("the S3 server", partial(is_listening, _S3_ADDRESS), 60)


def _mount_curve(system: str, options: argparse.Namespace, stack: ExitStack) -> tuple[Path, Path]:
    """Start a playground and mount a new file system twice. This uses the CLI, which is the same in older commits."""
    playground = options.sandbox / ("old" if system == "baseline" else "new")
    # The baseline ignores CURVE_PLAYGROUND, and would otherwise use the playground in the user's home directory.
    environment = dict(os.environ, CURVE_PLAYGROUND=str(playground), XDG_DATA_HOME=str(playground))
    environment |= {"AWS_ACCESS_KEY_ID": _S3_KEY, "AWS_SECRET_ACCESS_KEY": _S3_KEY}
    if system == "baseline":
        environment["PYTHONPATH"] = str(_build_of(options.baseline))
    program = (_build_of(options.baseline) if system == "baseline" else Path(sys.prefix)) / "bin" / "curve"

    def curve(*arguments: str | Path) -> None:
        subprocess.run([sys.executable, program, *arguments], env=environment, check=True, stdout=subprocess.DEVNULL)

    on_volume = system != "baseline" and "curve" in options.systems
    size = ("--pool-size", "4Gi", "--preallocate") if on_volume else ("--pool-size", "2Gi")
    curve("playground", "up", "--files", *size, "--timeout", "600")
    if system == "curve":
        store = [stack.enter_context(volume_store(Playground(playground).layout(), "objects", 3 * GiB))]
    else:
        store = [f"s3://bucket/{system}", "--endpoint", f"http://{_S3_ADDRESS}"]
    curve("fs", "create", system, "--store", *store)
    mounts = options.sandbox / f"{system}-1", options.sandbox / f"{system}-2"
    for mount in mounts:
        curve("fs", "mount", system, mount)
    return mounts


def _mount(system: str, options: argparse.Namespace, stack: ExitStack) -> tuple[Path, Path]:
    if system not in _PEERS:
        return _mount_curve(system, options, stack)
    peer = _PEERS[system](options.sandbox / system)
    return peer.mounted(), peer.add_mount("second")


def _process_kinds() -> dict[int, str]:
    """Return the kind of each of Curve's and the S3 server's processes in the sandbox, by PID."""
    kinds = {}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            command = (process / "cmdline").read_text()
            for kind, words in _PROCESS_KINDS.items():
                if any(word in command for word in words):
                    kinds[int(process.name)] = kind
    return kinds


def _cpu_seconds() -> dict[str, float]:
    """Return the CPU time of each kind of process in the sandbox."""
    seconds = dict.fromkeys(_PROCESS_KINDS, 0.0)
    for pid, kind in _process_kinds().items():
        with suppress(OSError):
            seconds[kind] += sum(proc_stats.parse_stat(Path(f"/proc/{pid}/stat").read_text()))
    return seconds


@contextmanager
def _profiling(title: str) -> Iterator[None]:
    """Profile the daemons with perf during the `with` block, and print their CPU time by library and function."""
    kinds = _process_kinds()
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


def measure(step: Step) -> dict[str, float]:
    """Run a step, and return its rate and the milliseconds of CPU time per unit of each kind of process."""
    before, start = _cpu_seconds(), time.perf_counter()
    step.run()
    rate = step.amount / (time.perf_counter() - start)
    spent = {kind: 1000 * (seconds - before[kind]) / step.amount for kind, seconds in _cpu_seconds().items()}
    return {key: round(value, 2) for key, value in {"rate": rate, **spent}.items()}


def run_jobs(mounts: dict[str, tuple[Path, Path]], jobs: list[str], rounds: int, *, profile: bool = False) -> Results:
    results: Results = {}
    say, rng = progress(), random.Random(0)
    for job in jobs:
        say(job)
        # The order varies, because a system's background work, such as garbage collection, slows down the next one.
        order = [system for _ in range(rounds) for system in rng.sample(list(mounts), len(mounts))]
        for system in order:
            first, second = mounts[system]
            name = Path(tempfile.mkdtemp(dir=first)).name
            sync_directory(first)
            wait_until((second / name).exists, f"the second mount of {system} to see a new directory")
            # The writeback of the previous system must not disturb this one.
            os.sync()
            for step in JOBS[job](first / name, second / name):
                with _profiling(f"{system}: {step.title}") if profile else nullcontext():
                    results.setdefault(step.title, {}).setdefault(system, []).append(measure(step))
            shutil.rmtree(first / name)
    return results


def medians(results: Results) -> dict[str, Any]:
    """Replace the rounds of each job and system with the median of each measurement."""
    return {
        title: {
            system: {key: statistics.median(each[key] for each in rounds) for key in rounds[0]}
            for system, rounds in systems.items()
        }
        for title, systems in results.items()
    }


def report(results: dict[str, Any], systems: list[str]) -> None:
    profiled = [system for system in systems if system.startswith("curve")]
    has_ratio = {"baseline", "curve-s3"} <= set(systems)
    titles = ["JOB", *systems, *["curve-s3/baseline"] * has_ratio, *(f"{system}: CPU" for system in profiled)]
    table = output.columns(titles, left=("JOB",))
    for title, found in results.items():
        cells = [f"{found[system]['rate']:,.0f}" for system in systems]
        if has_ratio:
            cells.append(f"{found['curve-s3']['rate'] / found['baseline']['rate']:.2f}")
        cells += [" / ".join(f"{found[system][kind]:.2f}" for kind in _PROCESS_KINDS) for system in profiled]
        table.add_row(title, *cells)
    output.console(200).print(table, f"CPU: milliseconds per unit for {' / '.join(_PROCESS_KINDS)}")


def _run_in_sandbox(options: argparse.Namespace) -> None:
    sandbox.inside()
    _start_s3(options.sandbox / "s3")
    with ExitStack() as stack:
        mounts = {system: _mount(system, options, stack) for system in options.systems}
        results = medians(run_jobs(mounts, options.jobs, options.rounds, profile=options.profile))
    output.write(options.output, results)
    report(results, options.systems)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.fs.side_by_side", description=__doc__)
    parser.add_argument("--systems", type=output.subset_of(SYSTEMS), default=",".join(SYSTEMS))
    parser.add_argument("--jobs", type=output.subset_of(tuple(JOBS)), default=",".join(DEFAULT_JOBS))
    parser.add_argument("--baseline", default="e062078", help="the commit of the system `baseline`")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--profile", action="store_true", help="print a profile of each job; this needs perf")
    parser.add_argument("--dir", type=Path, help="directory on the disk to measure")
    parser.add_argument("--output", type=Path, default=ROOT / "build" / "side-by-side.json")
    parser.add_argument("--sandbox", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.sandbox:
        _run_in_sandbox(options)
        return
    require("tar", "unshare")
    if options.profile:
        require("perf")
    install({package for system in options.systems for package in files.PACKAGES.get(system, ())})
    if "seaweedfs" in options.systems:
        seaweed.install()
    if "baseline" in options.systems:
        _build_of(options.baseline)
    with workspace(options.dir, progress()) as directory:
        arguments = ["-m", "bench.fs.side_by_side", *sys.argv[1:], "--sandbox", str(directory)]
        sandbox.run_inside(arguments, mark=mark_of(directory), timeout=_TIMEOUT)


if __name__ == "__main__":
    main()
