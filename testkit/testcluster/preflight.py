"""Check the host's prerequisites before the test cluster is started."""

import os
import shutil
from pathlib import Path

from curve_storage.errors import CurveError, FailedPrecondition, NoSpace, PermissionDenied
from curve_storage.units import GiB
from testkit.testcluster.host import cgroups, kernel_modules
from testkit.testcluster.paths import ClusterPaths

FREE_SPACE = 7 * GiB
"""Bytes that the cluster itself needs for caches, images and logs."""
MEMORY = 5 * GiB
"""Bytes of memory that the nodes and a Curve installation use together, with a margin."""
SYSCTLS = {
    # Three kubelets and three containerd instances exceed the default inotify limit.
    "fs/inotify/max_user_instances": 1024,
}


def check(places: ClusterPaths, extra_space: int = 0) -> None:
    """Raise a CurveError that lists every missing prerequisite with its remedy.

    `extra_space` is the bytes of disk space that workloads need. Missing kernel modules are loaded if possible.
    """
    problems: list[CurveError] = []
    for one in (_root, _debian, _kernel, cgroups.check, _memory, lambda: _disk(places, extra_space)):
        try:
            one()
        except CurveError as error:
            problems.append(error)
    if len(problems) > 1:
        listed = "".join(f"\n  - {problem}" for problem in problems)
        raise FailedPrecondition(f"{len(problems)} prerequisites of the test cluster are missing:{listed}")
    if problems:
        raise problems[0]


def _root() -> None:
    if os.geteuid() != 0:
        raise PermissionDenied(
            "the test cluster needs root to create namespaces and mounts",
            where="test cluster",
            todo="Run it as root, or try `make demo`, which needs no Kubernetes.",
        )


def _debian() -> None:
    if shutil.which("apt-get") is None:
        raise FailedPrecondition(
            "the test cluster installs Debian packages, but this is not a Debian system",
            where="apt-get",
            todo="Use a virtual machine with Debian, or try `make demo`, which needs no Kubernetes.",
        )


def _kernel() -> None:
    kernel_modules.load()
    missing = [device for device in ("/dev/fuse", "/dev/loop-control") if not Path(device).exists()]
    if "overlay" not in Path("/proc/filesystems").read_text():
        missing.append("overlayfs")
    if missing:
        raise FailedPrecondition(
            "the kernel lacks a required feature", where=", ".join(missing), todo="Run `modprobe -a fuse loop overlay`."
        )


def _memory() -> None:
    total = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    if total < MEMORY:
        raise FailedPrecondition(
            f"the machine has {total / GiB:.1f} GiB, {MEMORY / GiB:.0f} GiB are needed",
            where="memory",
            todo="Use a larger machine, or try `make demo`, which needs no Kubernetes.",
        )


def _disk(places: ClusterPaths, extra_space: int) -> None:
    existing = next(path for path in (places.cache, *places.cache.parents) if os.path.exists(path))
    free = shutil.disk_usage(existing).free
    needed = FREE_SPACE + extra_space
    if free < needed:
        of_pods = f", {extra_space / GiB:.0f} of them for the workloads" if extra_space else ""
        raise NoSpace(
            f"{free / GiB:.1f} GiB free, {needed / GiB:.0f} GiB are needed{of_pods}",
            where=str(places.cache),
            todo="Free up space (`python -m e2e.testcluster down` removes an old test cluster), or set "
            "CURVE_CACHE to a directory on a larger disk.",
        )


def sysctls_to_raise() -> dict[str, list[str]]:
    """Return [current value, required value] for each sysctl that is too low."""
    found = {}
    for name, least in SYSCTLS.items():
        present = Path("/proc/sys", name).read_text().strip()
        if int(present) < least:
            found[name] = [present, str(least)]
    return found
