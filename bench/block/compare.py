"""Compare the block performance of two commits (`make bench NAME=compare`).

    python -m bench.block.compare A B --jobs write_4k_qd32

Each commit is checked out to `build/compare-*` and runs with this environment's packages. Both clusters stay up and are
loaded in short alternating runs (A B, B A, ...), because the speed of a shared machine can change by a third within a
minute and must affect both equally. For each job the report shows the median ratio B/A, its 95% confidence interval,
and the minimum and maximum. `--prepare` runs a build command in each checkout first.
"""

from __future__ import annotations

import argparse
import fcntl
import math
import os
import signal
import statistics
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rich.table import Table

from bench.harness import output
from bench.harness.block_jobs import JOBS, KEYS, fill, run
from bench.harness.history import ROOT
from curve_storage.units import GiB, MiB
from testkit.playground.cluster import LogFunction, benchmark_cluster, passes, progress, require, workspace
from testkit.testcluster.images import wheel
from testkit.testcluster.paths import ClusterPaths

SIZE = 512 * MiB
"""The size in bytes of the area that the jobs read and write."""
PREFIX = "compare-"
COMPILED = "build/compiled"
"""Where `--compiled` installs the packages of a checkout. They take precedence over its sources."""
SOURCES = (COMPILED, "storage_daemon", "operator", "csi")
# The results of commits A and B in one round, each as {job: {target: value}}.
Round = tuple[Mapping[str, Any], Mapping[str, Any]]


@dataclass(frozen=True)
class Comparison:
    """The results of one job on one target: the median of each commit, and the ratio B/A of each round."""

    job: str
    target: str
    a: float
    b: float
    ratios: tuple[float, ...]

    @property
    def median(self) -> float:
        return statistics.median(self.ratios)

    @property
    def interval(self) -> tuple[float, float]:
        """The approximate 95% confidence interval of the median (sign test), or the full range for few rounds."""
        ordered = sorted(self.ratios)
        count = len(self.ratios)
        outside = max(0, int((count - 1.96 * math.sqrt(count)) / 2) - 1)
        return ordered[outside], ordered[-1 - outside]


def compare(rounds: Sequence[Round], jobs: Sequence[str], targets: Sequence[str]) -> list[Comparison]:
    """Compare the commits for each job and target, ignoring rounds in which either has no result."""
    found = []
    for job in jobs:
        for target in targets:
            pairs = [(a.get(job, {}).get(target), b.get(job, {}).get(target)) for a, b in rounds]
            whole = [(float(a), float(b)) for a, b in pairs if a and b]
            if whole:
                found.append(
                    Comparison(
                        job,
                        target,
                        statistics.median(a for a, _b in whole),
                        statistics.median(b for _a, b in whole),
                        tuple(b / a for a, b in whole),
                    )
                )
    return found


def table(found: Sequence[Comparison], names: tuple[str, str]) -> Table:
    titles = ("JOB", "TARGET", names[0], names[1], "B/A", "95 %", "LEAST", "GREATEST", "ROUNDS")
    out = output.columns(titles, left=("JOB", "TARGET"))
    for one in found:
        out.add_row(
            one.job, one.target, f"{one.a:,.0f}", f"{one.b:,.0f}", f"{one.median:.3f}",
            "{:.2f}-{:.2f}".format(*one.interval), f"{min(one.ratios):.3f}", f"{max(one.ratios):.3f}",
            str(len(one.ratios)),
        )  # fmt: skip
    return out


def _git(*arguments: str) -> str:
    done = subprocess.run(["git", "-C", str(ROOT), *arguments], capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"git {' '.join(arguments)}: {done.stderr.strip()}")
    return done.stdout.strip()


def resolve(name: str) -> str:
    try:
        return _git("rev-parse", "--verify", "--quiet", f"{name}^{{commit}}")
    except RuntimeError:
        sys.exit(f"bench: {name!r} is no commit of this repository")


@contextmanager
def checkouts(build: Path, commits: Sequence[str], say: LogFunction) -> Iterator[list[Path]]:
    """Yield a detached git worktree for each commit, and remove them afterwards, along with any stale ones."""
    build.mkdir(parents=True, exist_ok=True)
    with (build / f"{PREFIX}lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit(f"bench: another comparison runs in {build}")
        _remove_all(build, say)
        try:
            made = []
            for number, commit in enumerate(commits):
                place = build / f"{PREFIX}{'ab'[number]}-{commit[:12]}"
                _git("worktree", "add", "--detach", "--force", str(place), commit)
                made.append(place)
            yield made
        finally:
            _remove_all(build, say)
    (build / f"{PREFIX}lock").unlink(missing_ok=True)


def _remove_all(build: Path, say: LogFunction) -> None:
    for place in sorted(build.glob(f"{PREFIX}[ab]-*")):
        try:
            _git("worktree", "remove", "--force", "--force", str(place))
        except RuntimeError as error:
            say(f"warning: {error}")
    _git("worktree", "prune")


def environment(place: Path) -> dict[str, str]:
    """Return the variables with which Python imports Curve from the given checkout."""
    return {"PYTHONPATH": os.pathsep.join(str(place / source) for source in SOURCES)}


def verify(place: Path) -> None:
    """Raise RuntimeError if `curve_storage` would be imported from outside the checkout."""
    done = subprocess.run(
        [sys.executable, "-c", "import curve_storage; print(curve_storage.__file__)"],
        env=os.environ | environment(place),
        cwd=ROOT,
        capture_output=True,
        text=True,
    )
    found = done.stdout.strip()
    if done.returncode or not Path(found).is_relative_to(place):
        raise RuntimeError(f"{place} is not what would be measured, but {found or done.stderr.strip()}")


@contextmanager
def running_cluster(place: Path, options: argparse.Namespace) -> Iterator[dict[str, str]]:
    """Run a cluster from one checkout, and yield the device or socket path of each target."""
    say = progress(f"{place.name}: ")
    with (
        workspace(options.dir, say) as directory,
        benchmark_cluster(directory, say, disk_size=4 * GiB, environment=environment(place)) as cluster,
    ):
        places = {target: cluster.attach(target, 1) for target in options.targets}
        for target, path in places.items():
            fill(target, path, size=SIZE, report=directory / "fill.json", passes=passes(SIZE))
        yield places


def one_round(sides: Sequence[Mapping[str, str]], options: argparse.Namespace, report: Path, *, first: int) -> Round:
    """Run every job on both clusters. `first` is the index of the cluster that goes first in each pair."""
    results: tuple[dict[str, Any], dict[str, Any]] = ({}, {})
    for job in (job for job in JOBS if job.key in options.jobs):
        for target in options.targets:
            for number in (first, 1 - first):
                # Flush first, so that the other cluster's writeback does not disturb this job.
                os.sync()
                result = run(job, target, sides[number][target], size=SIZE, runtime=options.runtime, report=report)
                results[number].setdefault(job.key, {})[target] = round(result.value, 1)
    return results


def parse_arguments(argv: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.block.compare", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("a", help="the baseline commit")
    parser.add_argument("b", help="the commit to compare with the baseline")
    parser.add_argument(
        "--jobs", type=output.subset_of(KEYS), default="write_4k_qd1,write_4k_qd32,read_4k_qd1,read_4k_qd32"
    )
    parser.add_argument("--targets", type=output.subset_of(("nbd", "fuse")), default="fuse", help="some of nbd,fuse")
    parser.add_argument("--rounds", type=int, default=30)
    parser.add_argument("--runtime", type=float, default=1.0, help="seconds per job and round")
    parser.add_argument("--dir", type=Path, default=None, help="directory on the disk to measure")
    parser.add_argument("--compiled", action="store_true", help="compile both commits, as the container image does")
    parser.add_argument("--prepare", default="", help="shell command to run in each checkout first")
    parser.add_argument("--output", type=Path, default=Path("build/compare.json"))
    options = parser.parse_args(argv)
    if options.rounds < 1 or not options.jobs:
        parser.error("at least one round and one job")
    return options


def main() -> None:
    options = parse_arguments()
    require("fio", "git")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    commits = [resolve(options.a), resolve(options.b)]
    say = progress()
    rounds: list[Round] = []
    with checkouts(ROOT / "build", commits, say) as places:
        for place in places:
            if options.prepare:
                subprocess.run(options.prepare, shell=True, cwd=place, env=os.environ | environment(place), check=True)
            if options.compiled:
                wheel.unpack(ClusterPaths.default(), place / COMPILED, place)
            verify(place)
        say("starting and filling both clusters")
        with running_cluster(places[0], options) as a, running_cluster(places[1], options) as b:
            for number in range(options.rounds):
                rounds.append(one_round((a, b), options, places[0] / "fio.json", first=number % 2))
                now = compare(rounds[-1:], options.jobs, options.targets)
                say(f"round {number + 1}: " + ", ".join(f"{one.job} {one.a:,.0f} → {one.b:,.0f}" for one in now))
    output.write(options.output, {"commits": commits, "rounds": rounds})
    found = compare(rounds, options.jobs, options.targets)
    out = output.console(160)
    out.print(table(found, (f"A {commits[0][:9]}", f"B {commits[1][:9]}")))
    out.print(f"written to {options.output}")


if __name__ == "__main__":
    main()
