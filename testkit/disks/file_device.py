"""A `BlockDevice` backed by a local file, for testing and benchmarking the node side without a cluster.

It provides neither replication nor fencing.
"""

import asyncio
import ctypes
import os
from collections.abc import Callable
from pathlib import Path

from curve_storage.block.attach.device import Buffer
from curve_storage.errors import CurveError, OutOfRange
from curve_storage.fuse.ops import CompletionCallback

_PUNCH_HOLE_KEEP_SIZE = 0x02 | 0x01
_libc = ctypes.CDLL(None, use_errno=True)
_libc.fallocate.argtypes = [ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64]


class FileDevice:
    """Serves a local file as a volume. `delay` adds seconds to each read and write, to imitate network latency."""

    fenced = False
    flushed = False

    def __init__(self, path: Path, *, read_only: bool = False, delay: float = 0.0) -> None:
        self.read_only = read_only
        self._path = path
        self._fd = os.open(path, os.O_CLOEXEC | (os.O_RDONLY if read_only else os.O_RDWR))
        self._delay = delay
        self.size = os.fstat(self._fd).st_size

    async def read(self, offset: int, length: int) -> Buffer:
        self._check(offset, length)
        if self._delay:
            await asyncio.sleep(self._delay)
        return os.pread(self._fd, length, offset)

    async def write(self, offset: int, data: memoryview) -> None:
        self._check(offset, len(data))
        if self._delay:
            await asyncio.sleep(self._delay)
        if os.pwrite(self._fd, data, offset) != len(data):
            raise CurveError("short write", where=str(self._path))

    def start_read(self, offset: int, length: int, done: CompletionCallback) -> bool:
        return False

    def start_write(self, offset: int, data: memoryview, done: CompletionCallback) -> bool:
        return False

    def submit(self) -> None:
        """Do nothing, because this device never queues requests."""

    async def discard(self, offset: int, length: int) -> None:
        self._check(offset, length)
        if _libc.fallocate(self._fd, _PUNCH_HOLE_KEEP_SIZE, offset, length):
            raise CurveError(
                f"cannot punch a hole in the file: {os.strerror(ctypes.get_errno())}", where=str(self._path)
            )

    async def flush(self) -> None:
        await asyncio.get_running_loop().run_in_executor(None, os.fdatasync, self._fd)

    async def refresh(self) -> int:
        self.size = os.fstat(self._fd).st_size
        return self.size

    async def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def stall_reason(self) -> str | None:
        return None

    def on_fenced(self, callback: Callable[[], None]) -> None:
        """Ignore the callback, because a local file is never fenced."""

    def _check(self, offset: int, length: int) -> None:
        if offset < 0 or offset + length > self.size:
            raise OutOfRange(
                f"{length} bytes at offset {offset} are outside the device of {self.size} bytes", where=str(self._path)
            )
