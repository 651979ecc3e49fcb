"""A block device wrapper that delays or fails reads, writes and syncs, as configured at run time."""

import asyncio
import errno
import os
import random
from collections.abc import Callable
from dataclasses import dataclass, field

from curve_storage.block.attach.device import BlockDevice, Buffer
from curve_storage.errors import InvalidArgument
from curve_storage.fuse.ops import CompletionCallback

OPERATIONS = ("read", "write", "sync")


@dataclass(frozen=True)
class Mode:
    """The faults that a device injects.

    Attributes:
        delay: Seconds added to each affected operation.
        fraction: The share of affected operations that fail with EIO, from 0 to 1.
        on: The affected operations.
    """

    delay: float = 0.0
    fraction: float = 0.0
    on: frozenset[str] = field(default=frozenset(OPERATIONS))

    @classmethod
    def parse(cls, words: list[str]) -> Mode:
        """Parse `ok`, `slow MILLISECONDS` or `eio FRACTION OPERATION[,...]`, or raise InvalidArgument."""
        try:
            match words:
                case ["ok"]:
                    return cls()
                case ["slow", milliseconds]:
                    return cls(delay=float(milliseconds) / 1000)
                case ["eio", fraction, operations]:
                    on = frozenset(operations.split(","))
                    if on <= set(OPERATIONS) and 0 < float(fraction) <= 1:
                        return cls(fraction=float(fraction), on=on)
        except ValueError:
            pass
        raise InvalidArgument(f"no mode: {' '.join(words)}", todo=f"ok | slow MS | eio FRACTION {','.join(OPERATIONS)}")


class FaultyDevice:
    """A BlockDevice that injects faults into another one. `failed` counts injected errors by operation."""

    fenced = False
    flushed = False
    read_only = False

    def __init__(self, device: BlockDevice, rng: random.Random) -> None:
        self.mode = Mode()
        self.failed = dict.fromkeys(OPERATIONS, 0)
        self._device = device
        self._rng = rng

    @property
    def size(self) -> int:
        return self._device.size

    async def _inject_fault(self, operation: str) -> None:
        mode = self.mode
        if operation not in mode.on:
            return
        if mode.delay:
            await asyncio.sleep(mode.delay)
        if mode.fraction and self._rng.random() < mode.fraction:
            self.failed[operation] += 1
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    async def read(self, offset: int, length: int) -> Buffer:
        await self._inject_fault("read")
        return await self._device.read(offset, length)

    async def write(self, offset: int, data: memoryview) -> None:
        await self._inject_fault("write")
        await self._device.write(offset, data)

    def start_read(self, offset: int, length: int, done: CompletionCallback) -> bool:
        return False

    def start_write(self, offset: int, data: memoryview, done: CompletionCallback) -> bool:
        return False

    def submit(self) -> None:
        """Do nothing, because `start_read` and `start_write` never queue a request."""

    async def discard(self, offset: int, length: int) -> None:
        await self._inject_fault("write")
        await self._device.discard(offset, length)

    async def flush(self) -> None:
        await self._inject_fault("sync")
        await self._device.flush()

    async def refresh(self) -> int:
        return await self._device.refresh()

    async def close(self) -> None:
        await self._device.close()

    def stall_reason(self) -> str | None:
        return None

    def on_fenced(self, callback: Callable[[], None]) -> None:
        """Ignore the callback, because this device is never fenced."""
