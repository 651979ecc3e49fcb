"""Install programs into the cache by name, each from its source: conda-forge, Debian or a Go module."""

from collections.abc import Callable, Collection
from itertools import chain
from queue import SimpleQueue
from threading import Thread
from typing import Any

from curve_storage.errors import InvalidArgument
from testkit.testcluster import packages
from testkit.testcluster.images import conda, gobuild
from testkit.testcluster.paths import ClusterPaths
from testkit.testcluster.progress import Progress

ALL = (*conda.PROGRAMS, *chain(*packages.UNPACKED.values()), *gobuild.PROGRAMS)
ONLY_FOR_TESTS = ("actionlint", "csi-sanity", "prometheus", "promtool", "versitygw", "weed")
FOR_CLUSTER = tuple(name for name in ALL if name not in ONLY_FOR_TESTS)


def ensure(places: ClusterPaths, progress: Progress, names: Collection[str] = ALL) -> None:
    """Install the named programs unless they are up to date, or raise InvalidArgument for an unknown name."""
    if unknown := [name for name in names if name not in ALL]:
        raise InvalidArgument("no such program", where=", ".join(unknown), todo=f"Known are: {', '.join(sorted(ALL))}.")

    def download() -> None:
        for package, programs in packages.UNPACKED.items():
            if any(name in programs for name in names):
                packages.ensure_unpacked(places, progress, package)
        conda.ensure(places, progress, [conda.PROGRAMS[name] for name in names if name in conda.PROGRAMS])

    built = [gobuild.PROGRAMS[name] for name in names if name in gobuild.PROGRAMS]
    concurrently(progress, download, lambda: gobuild.GoBuilder(places, progress).ensure(built))


def ensure_recent_runtime(places: ClusterPaths, progress: Progress) -> None:
    """Install a container runtime that supports user namespaces, apart from the programs of the same names."""
    conda.ensure(places.recent_runtime, progress, conda.RECENT_RUNC)
    gobuild.GoBuilder(places, progress, target=places.recent_runtime).ensure(gobuild.RECENT_CONTAINERD)


def must_compile(places: ClusterPaths, names: Collection[str] = FOR_CLUSTER) -> bool:
    """Return whether `ensure` would have to compile a program."""
    built = [gobuild.PROGRAMS[name] for name in names if name in gobuild.PROGRAMS]
    return bool(gobuild.GoBuilder(places, Progress()).stale(built))


def concurrently(progress: Progress, *tasks: Callable[[], object]) -> list[Any]:
    """Run tasks in threads, and return their results in order.

    The first error is raised once all tasks have ended, so that what the others have built reaches the cache.
    """
    results: dict[Callable[[], object], object] = {}
    ended: SimpleQueue[BaseException | None] = SimpleQueue()

    def perform(task: Callable[[], object]) -> None:
        try:
            results[task] = task()
        except BaseException as error:
            ended.put(error)
        else:
            ended.put(None)

    for task in tasks:
        # A thread pool would keep the process alive after Ctrl-C until its tasks had finished.
        Thread(target=perform, args=(task,), daemon=True).start()
    errors = []
    for running in reversed(range(len(tasks))):
        if (error := ended.get()) is not None:
            errors.append(error)
            if running:
                progress.log(f"a step has failed, and the others are left to finish: {error}")
    if errors:
        raise errors[0]
    return [results[task] for task in tasks]
