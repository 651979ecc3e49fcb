"""Compare how long the README's commands take on two commits, with warm caches.

    python -m bench.quick_start A B --targets demo,up --rounds 3

Each commit has its own checkout, Python environment and copy of the cache, because the commits would otherwise replace
each other's images and programs. An untimed run fills that cache. The timed runs then alternate (A B, B A, ...),
so that a change in the machine's speed affects both commits. The output of every run is kept in `build/quick-start`.

The result is what a user waits for, so it includes any difference in the commits' Python versions and sets of tests.
The benchmark needs root and twice the disk space of the cache, and no test cluster may exist.
"""

import argparse
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from rich.table import Table

from bench.harness import output
from bench.harness.commits import checkouts, resolve
from bench.harness.provenance import ROOT
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.paths import ClusterPaths
from testkit.testcluster.progress import Progress

LOGS = ROOT / "build" / "quick-start"
NOT_COPIED = ("box", "wheels")
"""Prefixes of the test clusters' data, and of the compiled builds, which `make up` would use for only one commit."""


@dataclass(frozen=True)
class Target:
    """A make target of the README, with the commands that fill its caches and that stop what it started."""

    name: str
    warm_up: Sequence[str]
    clean_up: Sequence[str] = ()


TARGETS = {
    target.name: target
    for target in (
        Target("demo", ("make", "demo"), (".venv/bin/curve", "playground", "down", "--delete")),
        Target("up", ("make", "up"), ("make", "down")),
        Target("test", ("make", "check", "tools-packaged")),
    )
}


class Checkout:
    """A checkout of one commit, with a private copy of the cache."""

    def __init__(self, directory: Path, private: Path) -> None:
        """Copy the cache to `private`. That path must be short, because the playground has Unix sockets below it."""
        self._directory = directory
        private.mkdir()
        cache = ClusterPaths.default().cache
        if entries := [entry for entry in cache.glob("*") if not entry.name.startswith(NOT_COPIED)]:
            subprocess.run(["cp", "--archive", "--reflink=auto", *entries, private], check=True)
        self._private = private

    def time(self, target: Target, command: Sequence[str], label: str) -> float:
        """Run `command` and the target's cleanup, and return the seconds of the command. Exit if either fails."""
        if KubeCluster(progress=Progress()).exists():
            sys.exit("bench: a test cluster exists, and this benchmark would remove it; run `make down` first")
        environment = {**os.environ, "CURVE_CACHE": str(self._private)}
        # The demo must not delete the user's playground. The tests of older commits fail if this variable is set.
        if target.name == "demo":
            environment["CURVE_PLAYGROUND"] = str(self._private / "playground")
        path = LOGS / f"{target.name}-{self._directory.name}-{label}.log"
        with path.open("w") as log:

            def run(arguments: Sequence[str]) -> int:
                return subprocess.call(arguments, cwd=self._directory, env=environment, stdout=log, stderr=log)

            started = time.monotonic()
            try:
                status = run(command)
                seconds = time.monotonic() - started
            finally:
                cleanup_status = run(target.clean_up) if target.clean_up else 0
        if status or cleanup_status:
            sys.exit(f"bench: `{' '.join(command)}` or its cleanup failed after {seconds:.0f} s; see {path}")
        print(f"{path.stem}: {seconds:.1f} s", file=sys.stderr)
        return seconds


def measure(target: Target, pair: Sequence[Checkout], rounds: int) -> list[tuple[float, float]]:
    """Return the seconds that the target took on the two commits in each round."""
    for checkout in pair:
        checkout.time(target, target.warm_up, "warm-up")
    results = []
    for number in range(rounds):
        order = pair[::-1] if number % 2 else pair
        seconds = {checkout: checkout.time(target, ("make", target.name), f"round{number + 1}") for checkout in order}
        results.append((seconds[pair[0]], seconds[pair[1]]))
    return results


def table(results: Mapping[str, Sequence[tuple[float, float]]], names: Sequence[str]) -> Table:
    """Return a table with the median seconds of each commit, and the median and the range of the ratio B/A."""
    out = output.columns(("COMMAND", *names, "B/A", "LEAST", "GREATEST", "ROUNDS"), left=("COMMAND",))
    for target, rounds in results.items():
        medians = (f"{statistics.median(seconds):.1f} s" for seconds in zip(*rounds, strict=True))
        ratios = [b / a for a, b in rounds]
        spread = (f"{ratio:.2f}" for ratio in (statistics.median(ratios), min(ratios), max(ratios)))
        out.add_row(f"make {target}", *medians, *spread, str(len(rounds)))
    return out


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.quick_start", description=__doc__)
    parser.add_argument("commits", nargs=2, metavar="COMMIT", help="the commits A and B")
    parser.add_argument("--targets", type=output.subset_of(TARGETS), default=list(TARGETS), help="default: all")
    parser.add_argument("--rounds", type=int, default=2, help="timed runs of each target on each commit")
    given = parser.parse_args()
    if given.rounds < 1:
        parser.error("--rounds must be at least 1")
    commits = [resolve(name) for name in given.commits]
    LOGS.mkdir(parents=True, exist_ok=True)
    work = Path(tempfile.mkdtemp(prefix="curve-"))
    # Some tests run programs from the checkout as other users.
    work.chmod(0o755)
    print(f"bench: working in {work}, which remains after a failure", file=sys.stderr)
    with checkouts(work, commits, print) as directories:
        pair = [Checkout(directory, work / name) for directory, name in zip(directories, "ab", strict=True)]
        results = {name: measure(TARGETS[name], pair, given.rounds) for name in given.targets}
    # After a failed cleanup, a cluster may still use these caches, and needs its files to be stopped.
    shutil.rmtree(work)
    output.console(120).print(table(results, given.commits))


if __name__ == "__main__":
    main()
