"""Find out whether the file system on a loop device has become read-only after an error, or has shut down.

Neither heals while the file system stays mounted. How they show depends on the file system and on the kernel:

- XFS fails stat(2) after a shutdown.
- ext4 has the options `emergency_ro` and `shutdown` since Linux 6.15.
- Older kernels count the errors of ext4. Some of them then mark it as read-only, and others only refuse writes. But
  ext4 can also continue to work after an error, so a *trial write*, which changes nothing, finds out whether it has.

A file system that is mounted read-only on purpose shows none of these signs.
"""

import errno
import os
from collections.abc import Sequence
from pathlib import Path

from curve_storage.block.attach import loop
from curve_storage.errors import CurveError, FailedPrecondition
from curve_storage.system.mountinfo import Mount, find_topmost
from curve_storage.volumehost.block.filesystem_usage import UsageWatcher
from curve_storage.volumehost.probe import probe
from curve_storage.volumehost.supervisor.supervised import PROBE_TIMEOUT

READ_ONLY = "the file system has become read-only after an error"
SHUT_DOWN = "the file system has shut down after an error"


class FilesystemCheck:
    """Detects that the file system on an attached volume has become read-only after an error, or has shut down.

    This process never waits for the volume's device during a check.

    Attributes:
        problem: `READ_ONLY`, `SHUT_DOWN`, or "" if the last check has found neither.
        space: How full the file system is.
    """

    def __init__(self) -> None:
        self.problem = ""
        self.space = UsageWatcher()
        self._checked: tuple[int, int] | None = None
        """The mounted instance of ext4 and its number of errors, as of the last trial write."""

    async def update(self, device: loop.LoopDevice, table: Sequence[Mount]) -> None:
        """Check whether the device's file system has become read-only or shut down, and store the result in `problem`.

        `table` is the mount table. If the check fails, the previous result is kept.
        """
        try:
            number = tuple(map(int, (device.sys / "block" / device.path.name / "dev").read_text().split(":")))
            own = [each for each in table if each.device == number and each.filesystem in ("ext4", "xfs")]
            # A pod may have a read-only bind mount of a writable file system, so prefer one that should be writable.
            own.sort(key=lambda each: "ro" in each.options)
            # Only a mount that no other one covers can be reached through its path.
            mount = next((each for each in own if find_topmost(each.target, table) is each), None)
            self.space.update(mount)
            if mount:
                self.problem = await self._find_problem(device, mount)
            # No mount is visible here. Clear the problem only once sysfs no longer lists the file system, because one
            # that is still mounted in another namespace would return in the same state.
            elif self.problem and not any((device.sys / "fs").glob(f"*/{device.path.name}")):
                self.problem = ""
        except CurveError, OSError:
            return

    async def _find_problem(self, device: loop.LoopDevice, mount: Mount) -> str:
        if mount.filesystem == "xfs":
            return SHUT_DOWN if _is_xfs_shut_down(mount.target) else ""
        if "shutdown" in mount.super_options:
            return SHUT_DOWN
        # An error makes the superblock read-only and not the mount, so this mount is read-only on purpose.
        if "ro" in mount.options:
            return ""
        if "emergency_ro" in mount.super_options:
            return READ_ONLY
        # The inode number of this directory changes when the file system is mounted again.
        directory = device.sys / "fs" / "ext4" / device.path.name
        errors = int((directory / "errors_count").read_text())
        if not errors:
            return ""
        # Repeat the trial write only if there is a new error or a new mount.
        if (state := (directory.stat().st_ino, errors)) == self._checked:
            return self.problem
        try:
            await probe("write", mount.target, deadline=PROBE_TIMEOUT)
            problem = ""
        except FailedPrecondition:
            problem = READ_ONLY
        self._checked = state
        return problem


def _is_xfs_shut_down(mount_point: Path) -> bool:
    try:
        # XFS answers this from memory and takes no lock.
        os.stat(mount_point)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return True
    return False
