"""Manage the test cluster's cgroups: a subtree named after the cluster in every cgroup v1 hierarchy.

The `name` arguments are relative to that subtree. An empty name means the whole subtree.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterable
from pathlib import Path

from curve_storage.errors import Aborted, FailedPrecondition
from curve_storage.system.mountinfo import Mount, mounts
from e2e.testcluster.paths import NAME

ROOT = Path("/sys/fs/cgroup")
TOP = NAME
NEEDED = ("cpu", "cpuacct", "cpuset", "memory", "devices", "freezer", "blkio", "pids")
TIMEOUT = 10.0


def hierarchies(table: Iterable[Mount]) -> list[tuple[Path, set[str]]]:
    """Return the mount point and the controllers of each cgroup hierarchy."""
    found: dict[Path, set[str]] = {}
    for mount in table:
        if mount.filesystem in ("cgroup", "cgroup2"):
            options = mount.super_options if mount.filesystem == "cgroup" else ()
            found[mount.target] = {option.removeprefix("name=") for option in options}
    return list(found.items())


def _mounted() -> list[tuple[Path, set[str]]]:
    return hierarchies(mounts())


def check() -> None:
    """Raise FailedPrecondition if the host lacks a cgroup v1 controller that the kubelets need."""
    controllers = {controller for _, options in _mounted() for controller in options}
    missing = [name for name in NEEDED if name not in controllers]
    if missing:
        raise FailedPrecondition(
            f"the machine has no version 1 control groups for {', '.join(missing)}",
            where=str(ROOT),
            todo="The test cluster needs cgroup v1. `curve playground up` and `helm install` on a cluster work "
            "on any machine.",
        )


def create(name: str) -> None:
    """Create a cgroup in every v1 hierarchy, and initialize its cpuset so that it can accept processes."""
    for mount, options in _mounted():
        if not options:
            continue
        directory = mount
        for part in (TOP, *Path(name).parts):
            parent, directory = directory, directory / part
            directory.mkdir(exist_ok=True)
            if "cpuset" in options:
                for file in ("cpuset.cpus", "cpuset.mems"):
                    if not (directory / file).read_text().strip():
                        (directory / file).write_text((parent / file).read_text())


def raise_cpu_weight() -> None:
    """Give the cluster 16 times the default CPU weight, so that other programs on the host disturb it less."""
    set_cpu_weight("", 16 * 1024)


def set_cpu_weight(name: str, shares: int) -> Path:
    """Create a cgroup in the cpu hierarchy if necessary, set its weight (default 1024), and return its path."""
    (directory,) = (mount / TOP / name for mount, options in _mounted() if "cpu" in options)
    directory.mkdir(exist_ok=True)
    (directory / "cpu.shares").write_text(str(shares))
    return directory


def _directories(name: str) -> list[Path]:
    """Return the directories of a cgroup and its descendants in all hierarchies, deepest first."""
    return [
        Path(directory)
        for mount, _ in _mounted()
        for directory, _, _ in os.walk(mount / TOP / name if name else mount / TOP, topdown=False)
    ]


def processes(name: str = "") -> set[int]:
    """Return the PIDs in a cgroup and its descendants."""
    found: set[int] = set()
    for directory in _directories(name):
        try:
            found.update(int(word) for word in (directory / "cgroup.procs").read_text().split())
        except OSError:
            # The cgroup was removed concurrently.
            continue
    return found


def kill(name: str = "") -> None:
    """Kill all processes in a cgroup and its descendants, or raise Aborted if some do not exit."""
    end = time.monotonic() + TIMEOUT
    while remaining := processes(name):
        for process in remaining:
            try:
                os.kill(process, signal.SIGKILL)
            except ProcessLookupError:
                pass
        if time.monotonic() > end:
            raise Aborted(
                f"processes {sorted(remaining)} did not exit after SIGKILL",
                where=f"control group {TOP}/{name}",
                todo="They are probably blocked on a device or file system. Check /proc/PID/stack, then retry.",
            )
        time.sleep(0.02)


def remove(name: str = "") -> None:
    """Remove a cgroup and its descendants, retrying because a cgroup stays busy briefly after its last exit."""
    end = time.monotonic() + TIMEOUT
    while directories := _directories(name):
        for directory in directories:
            try:
                directory.rmdir()
            except OSError as error:
                if time.monotonic() > end:
                    raise Aborted(
                        f"cannot be removed: {error}",
                        where=str(directory),
                        todo="Run `python -m e2e.testcluster down` again.",
                    ) from error
        if _directories(name):
            time.sleep(0.02)
