"""Check the host's prerequisites before the test cluster is started."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from curve_storage.errors import FailedPrecondition, NoSpace, PermissionDenied
from curve_storage.units import GiB
from e2e.testcluster.host import cgroups
from e2e.testcluster.paths import ClusterPaths

FREE_SPACE = 5 * GiB
"""Bytes that the cluster itself needs for caches, images and logs."""
SYSCTLS = {
    # Three kubelets and three containerd instances exceed the default inotify limit.
    "fs/inotify/max_user_instances": 1024,
}


def check(places: ClusterPaths, extra_space: int = 0) -> None:
    """Raise a CurveError with a remedy if a prerequisite is missing. `extra_space` is the bytes that workloads need."""
    if os.geteuid() != 0:
        raise PermissionDenied(
            "the test cluster needs root to create namespaces and mounts", where="test cluster", todo="Run it as root."
        )
    for device in ("/dev/fuse", "/dev/loop-control"):
        if not Path(device).exists():
            raise FailedPrecondition(
                "a required device is missing", where=device, todo="Use a kernel with FUSE and loop devices."
            )
    if "overlay" not in Path("/proc/filesystems").read_text():
        raise FailedPrecondition(
            "the kernel has no overlay file system", where="/proc/filesystems", todo="Load `overlay`."
        )
    cgroups.check()
    places.cache.mkdir(parents=True, exist_ok=True)
    free = shutil.disk_usage(places.cache).free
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
