"""Measure how full the file system on a volume is, without ever waiting for its device."""

import os
import threading
from contextlib import suppress
from typing import NamedTuple

from curve_storage.system.mountinfo import Mount

_CHECKS_PER_MEASUREMENT = 5
"""An unmount fails while the file system is being measured, so this is not done at every check."""


class Usage(NamedTuple):
    """The figures that `df` shows. Space that is reserved for root is neither used nor available."""

    used_bytes: int
    available_bytes: int
    used_inodes: int
    available_inodes: int


class UsageWatcher:
    """Measures a file system in a thread of its own, because statfs(2) can wait for a stalled volume.

    Attributes:
        usage: The last measurement, or None if there is none or the file system is not mounted.
    """

    def __init__(self) -> None:
        self.usage: Usage | None = None
        self._thread: threading.Thread | None = None
        self._checks = 0

    def update(self, mount: Mount | None) -> None:
        """Start measuring how full the file system is, if that is due and the previous measurement has ended.

        Call this at every check of the volume.
        """
        if mount is None:
            self.usage = None
            self._checks = 0
        elif self._thread is None or not self._thread.is_alive():
            if self._checks % _CHECKS_PER_MEASUREMENT == 0:
                self._thread = threading.Thread(target=self._measure, args=(mount,), name="statfs", daemon=True)
                self._thread.start()
            self._checks += 1

    def _measure(self, mount: Mount) -> None:
        with suppress(OSError):
            descriptor = os.open(mount.target, os.O_PATH)
            try:
                # After an unmount, the path leads to the file system of the node.
                if os.fstat(descriptor).st_dev == os.makedev(*mount.device):
                    found = os.fstatvfs(descriptor)
                    self.usage = Usage(
                        used_bytes=(found.f_blocks - found.f_bfree) * found.f_frsize,
                        available_bytes=found.f_bavail * found.f_frsize,
                        used_inodes=found.f_files - found.f_ffree,
                        available_inodes=found.f_favail,
                    )
            finally:
                os.close(descriptor)
