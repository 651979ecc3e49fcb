"""Remove the file system mounts, loop devices and FUSE mounts that a playground has left on the machine.

Only devices and mounts that are backed by the playground's own directory are touched.
"""

import contextlib
import subprocess
import time
from pathlib import Path

from curve_storage.block.attach import loop
from curve_storage.errors import CurveError
from curve_storage.fuse import mount
from curve_storage.system.mountinfo import Mount, mounts


def loops_under(root: Path) -> list[loop.LoopDevice]:
    """Return the loop devices whose backing file is under `root`."""
    return [device for device in loop.bound_devices() if _inside(device.backing, root)]


def mounts_of_devices(root: Path) -> list[Mount]:
    """Return the file systems that are mounted from the loop devices under `root`, innermost first."""
    # 7 is the major number of loop devices.
    devices = {(7, device.number) for device in loops_under(root)}
    return [m for m in reversed(mounts()) if m.device in devices]


def fuse_mounts(root: Path) -> list[Mount]:
    """Return the FUSE mounts of the playground's volumes and shared file systems.

    A shared file system can be mounted anywhere. It is recognized by its mount source, which ends with the name of its
    state directory under `root`.
    """
    ours = {directory.name for directory in (root / "mounts").glob("*")}
    return [
        m
        for m in reversed(mounts())
        if (m.filesystem == mount.FILESYSTEM_TYPE and _inside(m.target, root))
        or (m.filesystem == mount.SHARED_TYPE and m.source.rpartition(":")[2] in ours)
    ]


def unmount_filesystems(root: Path, *, timeout: float = 30.0) -> list[str]:
    """Flush and unmount the file systems that users have mounted from volumes. Return a message for each failure."""
    problems = []
    for mounted in mounts_of_devices(root):
        try:
            done = subprocess.run(["umount", str(mounted.target)], capture_output=True, text=True, timeout=timeout)
        except subprocess.TimeoutExpired:
            problems.append(f"{mounted.target}: not flushed and unmounted within {timeout:g} s")
            continue
        if done.returncode:
            problems.append(done.stderr.strip() or f"{mounted.target}: umount failed")
    return problems


def clean(root: Path, *, timeout: float = 5.0) -> list[str]:
    """Remove the mounts and loop devices under `root`, and return a message for each one that remains.

    Call this only after the processes that serve them have exited. Pending I/O then fails, so nothing here can hang.
    """
    for mounted in mounts_of_devices(root):
        with contextlib.suppress(CurveError):
            mount.unmount(mounted.target, lazy=True)
    deadline = time.monotonic() + timeout
    while True:
        for device in loops_under(root):
            with contextlib.suppress(CurveError, OSError):
                loop.detach(device, force=True, timeout=0.1)
        for mounted in fuse_mounts(root):
            with contextlib.suppress(CurveError):
                mount.unmount(mounted.target, lazy=True)
        left = [f"{device.path} is held open" for device in loops_under(root)]
        left += [f"{mounted.target} is still mounted" for mounted in fuse_mounts(root)]
        if not left or time.monotonic() >= deadline:
            return left
        time.sleep(0.1)


def _inside(path: str | Path, root: Path) -> bool:
    return Path(path).is_relative_to(root)
