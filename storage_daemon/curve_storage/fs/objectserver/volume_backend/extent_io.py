"""Read, write and discard the blocks of objects, and keep operations that run concurrently out of each other's blocks.

An *extent* is a run of consecutive blocks, as a pair of address and count. To *discard* blocks is to make them read as
zeros. The store's *index* records which blocks are free, but two rules apply beyond that:

- A *reserved* extent is free in the index, but must not be allocated. An extent is reserved while it is written for a
  new object, and from the removal of its object until it has been discarded.
- An extent is not discarded while it is being read.

Reservations exist only in memory. The next writer to open the store fences this one, which ends the need for them.
"""

import asyncio
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager, suppress
from itertools import chain
from typing import Final

from curve_storage.aio.tasks import gather_all
from curve_storage.errors import CurveError
from curve_storage.fs.objectserver.volume_backend.device import Device
from curve_storage.fs.objectserver.volume_backend.extents import (
    Extent,
    merge,
    slice_extents,
    subtract,
)
from curve_storage.fs.objectserver.volume_backend.page_journal import PageJournal
from curve_storage.units import BLOCK_SIZE

_MAX_CONCURRENT_EXTENTS: Final = 32
"""The maximum number of concurrent I/Os for one object.

An object can have a thousand extents, and that many simultaneous requests would stall the event loop.
"""


class ExtentIO:
    """The data I/O of one open store. `pages` is its index."""

    def __init__(self, device: Device, pages: PageJournal) -> None:
        self._device = device
        self._pages = pages
        self._reservations: dict[object, list[Extent]] = {}
        self._reading: dict[asyncio.Event, list[Extent]] = {}
        """The extents of each read in progress, with the event that is set when it ends."""

    def reserved(self) -> list[Extent]:
        """Return all reserved extents, sorted and merged."""
        return merge(chain.from_iterable(self._reservations.values()))

    @contextmanager
    def reserving(self, extents: list[Extent]) -> Iterator[None]:
        """Reserve extents for the duration of the context, including those that are appended to the list later."""
        reservation = self.reserve(extents)
        try:
            yield
        finally:
            self.release(reservation)

    def reserve(self, extents: list[Extent]) -> object:
        """Reserve extents until the result is passed to `release`."""
        reservation = object()
        self._reservations[reservation] = extents
        return reservation

    def release(self, reservation: object) -> None:
        del self._reservations[reservation]

    async def read(self, extents: list[Extent]) -> memoryview:
        """Return the concatenated blocks of these extents."""
        ended = asyncio.Event()
        self._reading[ended] = extents
        parts: list[memoryview] = []
        try:
            for batch in _batches(extents):
                parts += await gather_all([self._device.read(start, count) for start, count in batch])
        finally:
            del self._reading[ended]
            ended.set()
        return parts[0] if len(parts) == 1 else memoryview(b"".join(parts))

    async def write(self, extents: list[Extent], *buffers: memoryview) -> None:
        """Write the concatenation of the buffers, each of which consists of whole blocks, to the extents."""
        parts: list[tuple[int, memoryview]] = []
        written = 0
        for data in buffers:
            for start, count in slice_extents(extents, written, len(data) // BLOCK_SIZE):
                parts.append((start, data[: count * BLOCK_SIZE]))
                data = data[count * BLOCK_SIZE :]
                written += count
        for batch in _batches(parts):
            await self._overwrite(extents, [self._device.write(start, data) for start, data in batch])

    async def discard(self, extents: list[Extent]) -> None:
        """Discard extents that are free and not reserved, to return their space to the cluster.

        No read can be using them, because `erase` keeps a removed object's extents reserved until its reads have ended.
        """
        with self.reserving(extents):
            await self._overwrite(extents, [self._device.discard(start, count) for start, count in extents])

    async def _overwrite(self, extents: list[Extent], operations: list[Awaitable[None]]) -> None:
        """Run writes or discards of these extents. If one fails, the extents stay reserved permanently."""
        try:
            await gather_all(operations)
        except BaseException:
            # The failed write may still be applied until the next writer fences this one.
            self.reserve(extents)
            raise

    async def erase(self, extents: list[Extent]) -> None:
        """Make the index durable, then discard these extents of a removed object, and allow their reuse.

        The discard erases the *footer* that describes the object, so that a rebuild of the index does not restore it.
        It also revokes the *tickets* with which clients read the blocks directly, and lets the chunkservers treat the
        next write as one to unwritten blocks.

        If a discard fails, the extents stay reserved, and no error is raised. At worst, a rebuild then restores an
        object that no file refers to.
        """
        if not extents:
            return await self._pages.sync()
        extents = merge(extents)
        # Unlike with `reserving`, only success ends this reservation.
        reservation = self.reserve(extents)
        await self._pages.sync()
        for ended, reading in list(self._reading.items()):
            if _overlap(reading, extents):
                await ended.wait()
        with suppress(CurveError):
            for batch in _batches(extents):
                await gather_all([self._device.discard(start, count) for start, count in batch])
            self.release(reservation)


def _batches[T](items: list[T]) -> list[list[T]]:
    return [items[at : at + _MAX_CONCURRENT_EXTENTS] for at in range(0, len(items), _MAX_CONCURRENT_EXTENTS)]


def _overlap(extents: list[Extent], merged: list[Extent]) -> bool:
    """Return whether two lists of extents have a block in common. The second must be a result of `merge`."""
    # They overlap if taking the second away changes the first.
    return list(subtract(extents, merged)) != extents
