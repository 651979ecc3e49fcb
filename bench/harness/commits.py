"""Check out and compile other commits of this repository, so that a benchmark can run their daemons."""

import fcntl
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from bench.harness.provenance import ROOT
from testkit.playground.cluster import LogFunction, progress
from testkit.testcluster.images import wheel
from testkit.testcluster.paths import ClusterPaths

PREFIX = "compare-"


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


def packages_of(version: str) -> Path:
    """Return the directory to put on PYTHONPATH for a version of Curve.

    `version` is such a directory, a checkout, which runs as pure Python, or a commit, which is compiled once.
    """
    for directory in Path(version), Path(version, "storage_daemon"):
        if (directory / "curve_storage").is_dir():
            return directory.absolute()
    target = ROOT / "build" / f"compiled-{resolve(version)[:12]}"
    if not target.exists():
        with checkouts(ROOT / "build", [version], progress()) as (checkout,):
            wheel.unpack(ClusterPaths.default(), target, checkout)
    return target


def verify(packages: Path) -> None:
    """Raise RuntimeError if Python would not import `curve_storage` from `packages` when that is on PYTHONPATH."""
    done = subprocess.run(
        [sys.executable, "-c", "import curve_storage; print(curve_storage.__file__)"],
        env=os.environ | {"PYTHONPATH": str(packages)},
        cwd=ROOT,
        capture_output=True,
        text=True,
    )
    found = done.stdout.strip()
    if done.returncode or not Path(found).is_relative_to(packages):
        raise RuntimeError(f"{packages} is not what would be measured, but {found or done.stderr.strip()}")
