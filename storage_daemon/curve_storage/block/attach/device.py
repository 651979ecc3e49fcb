"""The block device interface that the FUSE and NBD front ends serve. `BlockVolume` is the main implementation."""

from collections.abc import Callable
from typing import Protocol

from curve_storage.errors import Fenced
from curve_storage.fuse.ops import CompletionCallback

Buffer = bytes | bytearray | memoryview


class BlockDevice(Protocol):
    """Byte-addressable storage of a fixed size.

    Offsets and lengths are in bytes, need no alignment, and must lie within `size`. Operations may run concurrently and
    complete in any order.
    """

    @property
    def size(self) -> int: ...

    @property
    def read_only(self) -> bool: ...

    @property
    def fenced(self) -> bool:
        """Whether another node has taken over the volume. From then on, every operation raises Fenced."""
        ...

    async def read(self, offset: int, length: int) -> Buffer: ...

    async def write(self, offset: int, data: memoryview) -> None:
        """Write `data` at `offset`. It is durable on return, and the buffer is no longer used."""
        ...

    def start_read(self, offset: int, length: int, done: CompletionCallback) -> bool:
        """Queue a small read on the fast path. The next call to `submit` sends all queued requests together.

        Return False if the request does not qualify, in which case the caller must use `read`.
        """
        ...

    def start_write(self, offset: int, data: memoryview, done: CompletionCallback) -> bool:
        """Queue a small write on the fast path, like `start_read`. `data` is in use until `done` is called."""
        ...

    def submit(self) -> None: ...

    async def discard(self, offset: int, length: int) -> None:
        """Make the range read as zeros, and free its space where possible."""
        ...

    async def flush(self) -> None: ...

    @property
    def flushed(self) -> bool:
        """Whether a flush can be skipped, because every completed write is durable and the device is still usable."""
        ...

    async def refresh(self) -> int:
        """Fetch the volume's current size, which changes when it is expanded, and return it in bytes."""
        ...

    async def close(self) -> None: ...

    def stall_reason(self) -> str | None:
        """Return a description of what stalled I/O is waiting for, or None if I/O is not stalled."""
        ...

    def on_fenced(self, callback: Callable[[], None]) -> None: ...


class FencedDevice:
    """A placeholder for a volume that another node has taken over. Every operation fails instead of hanging."""

    fenced = True
    flushed = False
    read_only = True

    def __init__(self, size: int, reason: Fenced) -> None:
        self.size = size
        self._reason = reason

    async def read(self, offset: int, length: int) -> Buffer:
        raise self._reason

    def start_read(self, offset: int, length: int, done: CompletionCallback) -> bool:
        return False

    def start_write(self, offset: int, data: memoryview, done: CompletionCallback) -> bool:
        return False

    def submit(self) -> None:
        """Do nothing, because this device never queues requests."""

    async def write(self, offset: int, data: memoryview) -> None:
        raise self._reason

    async def discard(self, offset: int, length: int) -> None:
        raise self._reason

    async def flush(self) -> None:
        raise self._reason

    async def refresh(self) -> int:
        raise self._reason

    async def close(self) -> None:
        """Do nothing, because this device holds no resources."""

    def stall_reason(self) -> str | None:
        return None

    def on_fenced(self, callback: Callable[[], None]) -> None:
        callback()
