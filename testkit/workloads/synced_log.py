"""An append-only log that syncs every record, on a file system that the code of the CSI driver formats."""

import asyncio
import os
import random
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from curve_csi.block import filesystem
from curve_storage.units import KiB

RECORD = 8 * KiB
PER_FILE = 50
"""Records per log file. Like a database, the log then continues in a new file."""
KINDS = {"ext4": ("ext4", ""), "ext4-fast_commit": ("ext4", "-O fast_commit"), "xfs": ("xfs", "")}
"""The StorageClass parameters (fsType, mkfsOptions) of each tested file system."""


class Log:
    """An append-only log on one of the file systems in `KINDS`. `synced` counts its durable records."""

    def __init__(self, kind: str, directory: Path) -> None:
        self.kind = kind
        self.mount_point = directory
        self.synced = 0

    def mount(self, device: str) -> None:
        """Format the device, or check its existing file system, and mount it."""
        asyncio.run(filesystem.prepare(device, *KINDS[self.kind], read_only=False, written=bool(self.synced)))
        self.mount_point.mkdir(exist_ok=True)
        subprocess.run(["mount", device, self.mount_point], check=True)

    def unmount(self) -> None:
        """Unmount the file system, ignoring the error if it is not mounted."""
        subprocess.run(["umount", self.mount_point], capture_output=True, check=False)

    def _place(self, number: int) -> tuple[Path, int, bytes]:
        file, index = divmod(number, PER_FILE)
        return self.mount_point / str(file), index * RECORD, (number + 1).to_bytes(8) * (RECORD // 8)

    def append(self, seconds: float) -> float:
        """Append and sync records for `seconds`, and return the rate in records per second."""
        before = self.synced
        started = time.monotonic()
        while time.monotonic() - started < seconds:
            path, offset, record = self._place(self.synced)
            with open(os.open(path, os.O_WRONLY | os.O_CREAT), "wb", buffering=0) as file:
                os.pwrite(file.fileno(), record, offset)
                os.fdatasync(file)
            if not offset:
                directory = os.open(self.mount_point, os.O_RDONLY)
                try:
                    os.fsync(directory)
                finally:
                    os.close(directory)
            self.synced += 1
        return (self.synced - before) / (time.monotonic() - started)

    def crash(self, fence: Callable[[], object]) -> None:
        """Call `fence` while appending, wait for the writes to fail, and unmount the file system."""
        with ThreadPoolExecutor(1) as pool:
            before = self.synced
            work = pool.submit(self.append, 120)
            while self.synced < before + 10 and not work.done():
                time.sleep(0.01)
            time.sleep(random.uniform(0, 0.1))
            fence()
            with suppress(OSError):
                work.result()
                raise RuntimeError("writes went on although the volume was fenced")
        self.unmount()

    def missing(self) -> int:
        """Return the number of synced records that are missing or corrupt."""
        found = 0
        for path, offset, record in map(self._place, range(self.synced)):
            with suppress(OSError), path.open("rb") as file:
                found += os.pread(file.fileno(), RECORD, offset) == record
        return self.synced - found
