"""Changed pages of a chunk file on their way to the disk, a little at a time.

A sync hands thousands of scattered pages to the disk at once, and every write of the log then waits behind them. Here
they go in small parts, with as long a rest after each as it took: the sync that follows finds little left to do.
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
_NOTHING = 0.0002
"""Seconds: a part that took less had nothing to write."""
_SLOW = 0.02
"""Seconds: a disk that takes so long for a part is better asked for everything at once."""

_NOT_TRIED = (errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP, errno.EPERM, errno.ESPIPE)
"""The kernel, a sandbox or the file system does not know the call: the sync does everything."""

_libc = ctypes.CDLL(None, use_errno=True)
_libc.sync_file_range.argtypes = [ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint]


def write_back(descriptor: int) -> None:
    """Blocking. Durable only with the sync that must follow. Raises OSError for a write that failed: the kernel tells
    each failure once, so the sync would no longer hear of it."""
    for offset in range(0, FILE_SIZE, PART):
        started = time.monotonic()
        if _libc.sync_file_range(descriptor, offset, PART, _WAIT_AND_WRITE):
            code = ctypes.get_errno()
            if code in _NOT_TRIED:
                return
            raise OSError(code, os.strerror(code))
        taken = time.monotonic() - started
        if taken > _SLOW:
            return
        if taken > _NOTHING:
            time.sleep(taken)
