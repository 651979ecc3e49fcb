"""Write a chunk file's dirty pages to the disk gradually, ahead of a sync.

A plain sync submits thousands of scattered pages at once, and WAL writes then queue behind them. This module writes the
file in small ranges and sleeps after each for as long as it took, so that the sync finds little left to do.
"""

from __future__ import annotations

import ctypes
import errno
import os
import time

from curve_storage.block.chunkserver.disk.chunk_file import FILE_SIZE
from curve_storage.units import KiB

PART = 256 * KiB
_WAIT_AND_WRITE = 1 | 2 | 4  # SYNC_FILE_RANGE_WAIT_BEFORE, _WRITE, _WAIT_AFTER
_CLEAN_RANGE_SECONDS = 0.0002
"""If writing back a range of the file takes fewer seconds than this, it had no dirty pages and needs no pause."""
_SLOW_RANGE_SECONDS = 0.02
"""If writing back one range takes more seconds than this, the disk is slow, and a single sync is more efficient."""

_UNSUPPORTED_ERRNOS = (errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP, errno.EPERM, errno.ESPIPE)
"""Errors that mean the kernel, a sandbox or the file system lacks sync_file_range. The sync then does all the work."""

_libc = ctypes.CDLL(None, use_errno=True)
_libc.sync_file_range.argtypes = [ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint]


def write_back(descriptor: int) -> None:
    """Write back a file's dirty pages, blocking. The data is durable only after the sync that must follow.

    Raises:
        OSError: A write failed. The kernel reports each failure only once, so the sync would not see it.
    """
    for offset in range(0, FILE_SIZE, PART):
        started = time.monotonic()
        if _libc.sync_file_range(descriptor, offset, PART, _WAIT_AND_WRITE):
            code = ctypes.get_errno()
            if code in _UNSUPPORTED_ERRNOS:
                return
            raise OSError(code, os.strerror(code))
        taken = time.monotonic() - started
        if taken > _SLOW_RANGE_SECONDS:
            return
        if taken > _CLEAN_RANGE_SECONDS:
            time.sleep(taken)
