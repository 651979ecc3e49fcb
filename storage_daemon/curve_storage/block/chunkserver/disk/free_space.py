"""Decide whether the file system has room for another chunk file, given the space that others need.

Three kinds of space are set aside:

- The *margin* is for checkpoints, with which replicas save their state. It is 2% of the file system, up to 1 GiB.
- The *headroom* exists only on a file system that is *shared* with other programs, so that the kubelet evicts no pods.
- The write-ahead log (WAL) creates its segments on demand, and must be able to reach its full size. On a shared file
  system, a *placeholder* file occupies that space meanwhile, so that other programs do not count on it.

For example, if the WAL may take 4 GiB and has 1 GiB, its *growth* is 3 GiB, and that is the size of the placeholder.
The placeholder shrinks as the WAL grows.

All methods may raise OSError. The `check_` methods raise it with ENOSPC if there is no room.
"""

import errno
import os
from contextlib import suppress
from pathlib import Path

from curve_storage.block.chunkserver.disk import pool_size
from curve_storage.block.chunkserver.disk.chunk_file import FILE_SIZE
from curve_storage.replica_server.disk.errors import NO_SPACE
from curve_storage.system import headroom
from curve_storage.units import MiB

_PLACEHOLDER = "log-space"


class FreeSpace:
    """The free space of the file system that has the chunk file pool `root`. The WAL may take `log_size` bytes."""

    def __init__(self, root: Path, log_size: int) -> None:
        self._root = root
        self.log_size = log_size
        self.is_shared = False
        self._placeholder_bytes = 0

    def scan(self) -> None:
        """Find the placeholder at startup."""
        if (self._root / _PLACEHOLDER).exists():
            self._placeholder_bytes = (self._root / _PLACEHOLDER).stat().st_size

    def has_room(self) -> bool:
        """Return whether another chunk file leaves the whole margin and the headroom."""
        try:
            self.check_margin()
            self._check_headroom()
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            return False
        return True

    def check_room_for_committed_data(self, *, is_replacement: bool) -> None:
        """Check that another chunk file fits for committed data, which may use a part of the margin.

        Half of the margin must stay free. A quarter is enough for a file that will replace another one, because it
        needs the space only briefly.
        """
        # What the placeholder does not occupy of the WAL's growth looks free, but must be left for the WAL.
        unprotected_log_growth = max(0, self._log_growth() - self._placeholder_bytes)
        self.check_margin(0.25 if is_replacement else 0.5, unprotected_log_growth)
        self._check_headroom(unprotected_log_growth)

    def check_margin(self, fraction: float = 1.0, extra: int = 0) -> None:
        """Check that another chunk file leaves `fraction` of the margin free, and `extra` bytes in addition."""
        fs = os.statvfs(self._root)
        margin = min(1024 * MiB, fs.f_blocks * fs.f_frsize // 50)
        if fs.f_bavail * fs.f_frsize < FILE_SIZE + int(margin * fraction) + extra:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self._root))

    def _check_headroom(self, extra: int = 0) -> None:
        if self.is_shared and headroom.spare_bytes(self._root, headroom.MIN_FREE) < FILE_SIZE + extra:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self._root))

    def preallocatable_bytes(self) -> int:
        """Return how much may still be preallocated on a shared file system.

        Preallocation stops well before the headroom, which leaves some space for writes that are already committed.
        """
        return pool_size.spare_bytes(self._root)

    # ---- The WAL's placeholder

    def log_bytes(self) -> int:
        """Return the space that the WAL and its placeholder take together."""
        return self.log_size - self._log_growth() + self._placeholder_bytes

    def adjust_placeholder(self, *, may_grow: bool) -> None:
        """Shrink the placeholder to the WAL's remaining growth. With `may_grow`, also enlarge it if there is room."""
        if not (may_grow or self._placeholder_bytes):
            return
        needed = self._log_growth()
        if needed < self._placeholder_bytes:
            os.truncate(self._root / _PLACEHOLDER, needed)
            self._placeholder_bytes = needed
        elif may_grow and 0 < needed - self._placeholder_bytes <= self.preallocatable_bytes():
            with open(self._root / _PLACEHOLDER, "ab") as file:
                os.posix_fallocate(file.fileno(), 0, needed)
            self._placeholder_bytes = needed

    def _log_growth(self) -> int:
        """Return the bytes by which the WAL may still grow."""
        size = 0
        log = self._root.parent / "log"
        if log.exists():
            for file in log.iterdir():
                with suppress(FileNotFoundError):
                    size += file.stat().st_size
        return max(0, self.log_size - size)
