"""Manage the test cluster's cgroups: a subtree named after the cluster in every cgroup hierarchy.

With cgroup v1 each controller has its own hierarchy. With cgroup v2 there is only one, and a cgroup can use a
controller only if all its ancestors have enabled it. A cgroup that enables controllers cannot contain processes, so the
cluster's processes are always in leaves.

The subtree is directly below the root whether or not the host runs systemd. systemd does not touch cgroups that it did
not create there, and the kernel does not let it disable a controller that the subtree has enabled.

The `name` arguments are relative to that subtree. An empty name means the whole subtree.
"""

import os
import signal
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from curve_storage.errors import Aborted, FailedPrecondition
from curve_storage.system.mountinfo import Mount, find_topmost, mounts
from testkit.testcluster.paths import NAME

ROOT = Path("/sys/fs/cgroup")
TOP = NAME
NEEDED_V1 = ("cpu", "cpuacct", "cpuset", "memory", "devices", "freezer", "blkio", "pids")
NEEDED_V2 = ("cpu", "cpuset", "memory", "pids")
CONTAINER_GROUP = "init"
"""The cgroup below the root that takes the processes of a container in which the cluster runs (cgroup v2 only)."""
TIMEOUT = 10.0


def hierarchies(table: Iterable[Mount]) -> list[tuple[Path, set[str]]]:
    """Return the mount point and the controllers of each cgroup hierarchy."""
    found: dict[Path, set[str]] = {}
    for mount in table:
        if mount.filesystem in ("cgroup", "cgroup2"):
            options = mount.super_options if mount.filesystem == "cgroup" else ()
            found[mount.target] = {option.removeprefix("name=") for option in options}
    return list(found.items())


def is_v2(table: Iterable[Mount] | None = None) -> bool:
    """Return whether the host uses cgroup v2, by the same rule as the kubelet and runc.

    A hybrid host, which mounts a v2 hierarchy beside the v1 hierarchies, counts as v1. `table` defaults to the mounts
    of this process.
    """
    mount = find_topmost(ROOT, mounts() if table is None else table)
    return mount is not None and mount.filesystem == "cgroup2"


def _mounted() -> list[tuple[Path, set[str]]]:
    table = mounts()
    return [(ROOT, _words(ROOT / "cgroup.controllers"))] if is_v2(table) else hierarchies(table)


def _words(file: Path) -> set[str]:
    return set(file.read_text().split())


def check() -> None:
    """Raise FailedPrecondition if the host lacks a cgroup controller that the kubelets need."""
    version, needed = (2, NEEDED_V2) if is_v2() else (1, NEEDED_V1)
    controllers = {controller for _, options in _mounted() for controller in options}
    if missing := [name for name in needed if name not in controllers]:
        raise FailedPrecondition(
            f"the machine lacks these cgroup v{version} controllers: {', '.join(missing)}",
            where=str(ROOT),
            todo="Mount the cgroup file system there, and remove any cgroup_disable option from the kernel's command "
            "line. A container must be privileged.",
        )


def create(name: str) -> None:
    """Create a cgroup that can accept processes and use every controller.

    With cgroup v2 this enables the controllers in the root cgroup too, where they stay enabled because other programs
    may come to rely on them. It raises FailedPrecondition if the kernel refuses.
    """
    parts = (TOP, *Path(name).parts)
    if is_v2():
        _create_v2(parts)
    else:
        _create_v1(parts)


def _create_v1(parts: Sequence[str]) -> None:
    for mount, options in _mounted():
        if not options:
            continue
        directory = mount
        for part in parts:
            parent = directory
            directory = directory / part
            directory.mkdir(exist_ok=True)
            if "cpuset" in options:
                for file in ("cpuset.cpus", "cpuset.mems"):
                    if not (directory / file).read_text().strip():
                        (directory / file).write_text((parent / file).read_text())


def _create_v2(parts: Sequence[str]) -> None:
    directory = ROOT
    try:
        _vacate_container_root()
        for part in parts:
            # The kubelet also insists on optional controllers such as hugetlb if the root has them, so enable all.
            control = directory / "cgroup.subtree_control"
            if disabled := _words(directory / "cgroup.controllers") - _words(control):
                control.write_text(" ".join(f"+{controller}" for controller in sorted(disabled)))
            (directory / part).mkdir(exist_ok=True)
            directory /= part
    except OSError as error:
        raise FailedPrecondition(
            f"cannot create a cgroup with all controllers: {error.strerror}",
            where=str(directory),
            todo="Run the test cluster on a machine, in a virtual machine or in a privileged container.",
        ) from error


def _vacate_container_root() -> None:
    """Move the processes of a container from its root cgroup into a leaf, so that controllers can be enabled.

    Only the machine's real root, which has no `cgroup.type`, may have both processes and enabled controllers.
    """
    if (ROOT / "cgroup.type").exists():
        for process in _members(ROOT):
            (ROOT / CONTAINER_GROUP).mkdir(exist_ok=True)
            with suppress(ProcessLookupError):
                (ROOT / CONTAINER_GROUP / "cgroup.procs").write_text(str(process))


def enable_cpu_controller() -> Path:
    """Make the cpu controller available to the cgroups directly below the root of its hierarchy, and return that."""
    if is_v2():
        _vacate_container_root()
        (ROOT / "cgroup.subtree_control").write_text("+cpu")
    return cpu_directory().parent


def raise_cpu_weight() -> None:
    """Give the cluster 16 times the default CPU weight, so that other programs on the host disturb it less."""
    set_cpu_weight("", 16 * 1024)


def cpu_directory(name: str = "") -> Path:
    """Return the path of a cgroup in the hierarchy that has the cpu controller."""
    (directory,) = (mount / TOP / name for mount, options in _mounted() if "cpu" in options)
    return directory


def set_cpu_weight(name: str, shares: int) -> Path:
    """Create a cgroup in the cpu hierarchy if necessary, set its weight in v1 shares, and return its path."""
    directory = cpu_directory(name)
    directory.mkdir(exist_ok=True)
    if is_v2():
        (directory / "cpu.weight").write_text(str(weight_of(shares)))
    else:
        (directory / "cpu.shares").write_text(str(shares))
    return directory


def weight_of(shares: int) -> int:
    """Convert v1 CPU shares (default 1024) to the v2 weight that has the same ratio to its default of 100."""
    return min(max(round(shares * 100 / 1024), 1), 10_000)


def _directories(name: str) -> list[Path]:
    """Return the directories of a cgroup and its descendants in all hierarchies, deepest first."""
    return [
        Path(directory)
        for mount, _ in _mounted()
        for directory, _, _ in os.walk(mount / TOP / name if name else mount / TOP, topdown=False)
    ]


def _members(directory: Path) -> set[int]:
    # cgroup v2 lists a process of an outer PID namespace as 0, which kill(2) would take for our own process group.
    return {int(word) for word in _words(directory / "cgroup.procs")} - {0}


def processes(name: str = "") -> set[int]:
    """Return the PIDs in a cgroup and its descendants."""
    found: set[int] = set()
    for directory in _directories(name):
        try:
            found |= _members(directory)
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
