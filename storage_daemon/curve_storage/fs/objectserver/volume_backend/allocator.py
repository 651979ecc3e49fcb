"""Choose free blocks for objects, and put more of the volume into use when they run out.

An *extent* is a run of consecutive blocks. The *index* is an SQLite database on the same volume, which records the
extents of each object and the free space. Some extents are free in the index but *reserved* by an operation in
progress, and are not allocated.

The volume is put into use one *stripe* at a time, so that it stays thinly provisioned. Each stripe brings room for data
and for index pages. The index may fill three quarters of its room with objects. The last quarter is for deletes, each
of which may add rows of free space.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from curve_storage.errors import NoSpace
from curve_storage.fs.objectserver.volume_backend import footer
from curve_storage.fs.objectserver.volume_backend.database import Database
from curve_storage.fs.objectserver.volume_backend.device import Device
from curve_storage.fs.objectserver.volume_backend.extent_io import ExtentIO
from curve_storage.fs.objectserver.volume_backend.extents import (
    Extent,
    subtract,
    whole_chunks,
)
from curve_storage.fs.objectserver.volume_backend.index import Index
from curve_storage.fs.objectserver.volume_backend.page_journal import PageJournal
from curve_storage.objectstore.api import StoreSpace
from curve_storage.units import BLOCK_SIZE


class Allocator:
    """The space management of one open store.

    Attributes:
        end: The block address up to which the volume has been put into use.
        free: The number of free blocks below that address, according to the index.
    """

    def __init__(self, device: Device, pages: PageJournal, database: Database, index: Index, io: ExtentIO) -> None:
        self.end = 0
        self.free = 0
        self._device = device
        self._pages = pages
        self._layout = pages.layout
        self._database = database
        self._index = index
        self._io = io
        self._extending = asyncio.Lock()

    async def load_totals(self) -> None:
        self.end, self.free = await self._database.run(self._index.totals)

    async def change[T](self, work: Callable[[], T]) -> T:
        """Run a transaction that modifies the index, and refresh `end` and `free`."""
        result, (self.end, self.free) = await self._database.change(lambda: (work(), self._index.totals()))
        return result

    def space(self, growth_limit: int) -> StoreSpace:
        """Return the space for objects, if the volume can grow to `growth_limit` bytes."""
        size = self._device.size
        capacity = self._layout.capacity
        not_yet_in_use = capacity(size) - capacity(self.end)
        reserved = sum(count for _, count in self._io.reserved())
        free = max(0, not_yet_in_use + self.free - reserved)
        limit = capacity(max(size, growth_limit // BLOCK_SIZE))
        return StoreSpace(capacity(size) * BLOCK_SIZE, free * BLOCK_SIZE, limit * BLOCK_SIZE)

    @property
    def _max_index_pages(self) -> int:
        return self._layout.pages(self.end) * 3 // 4

    def is_index_full(self) -> bool:
        """Return whether the index may take no further object. Call it within a transaction."""
        # This test only avoids the query for SQLite's unused pages in the usual case.
        if self._pages.count < self._max_index_pages:
            return False
        return self._pages.count - self._index.spare_pages() >= self._max_index_pages

    async def allocate(self, name: str, size: int) -> list[Extent]:
        """Choose the blocks of an object, which the caller must reserve at once.

        Each extent costs a request to a chunkserver, so an object is split only if the whole volume has no gap for it.
        """

        async def choose(*, contiguous: bool) -> list[Extent]:
            return await self._database.run(lambda: self._choose_extents(name, size, contiguous=contiguous))

        try:
            return await self.retry_with_more_space(lambda: choose(contiguous=True))
        except NoSpace:
            return await choose(contiguous=False)

    def _choose_extents(self, name: str, size: int, *, contiguous: bool) -> list[Extent]:
        """Choose free extents for an object.

        The object ends in a *footer*, which lists its extents. This iterates, because more extents can make the footer
        need another block. An object always occupies a multiple of `unit` blocks, the store's allocation unit.
        """
        extents: list[Extent] = []
        count = 0
        find = self._index.best_fit if contiguous else self._index.longest_free
        while (needed := footer.blocks_needed(size, name, len(extents) or 1)) > count:
            count = -(-needed // self._layout.unit) * self._layout.unit
            extents = find(count, self._io.reserved())
            if sum(length for _, length in extents) < count:
                raise self.no_space_error("the store is full")
        return extents

    async def retry_with_more_space[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Run `attempt`, putting more of the volume into use for as long as it raises NoSpace."""
        while True:
            end = self.end
            try:
                return await attempt()
            except NoSpace:
                async with self._extending:
                    # Another operation may have extended the space in the meantime.
                    if self.end == end and not await self._extend():
                        raise

    async def _extend(self) -> bool:
        """Put the next data region of the volume into use. Return False if there is none."""
        end = self.end
        extent = self._layout.next_data(end, self._device.size)
        if extent is None:
            return False
        # A new stripe needs its copy of the superblock, the volume's header. Stripe 0 has the original, and a stripe
        # that was partly used before the volume grew has its copy already.
        if end and end % self._layout.stripe == 0:
            await self._pages.begin_stripe(end // self._layout.stripe)
        await self.change(partial(self._index.extend, extent))
        return True

    async def extend_for_rebuild(self, end: int) -> None:
        """Put stripes into use until they reach the block address `end`, and the index has room for an object."""
        while self.end < end or self._pages.count >= self._max_index_pages:
            if not await self._extend():
                break
        # If no stripe is left, a rebuild may use most of the last quarter too, because failing would leave the store
        # unusable.
        if self._pages.count >= self._layout.pages(self.end) * 15 // 16:
            raise self.no_space_error("the rebuilt index does not fit into the volume")

    async def discard_free_chunks(self, freed: list[Extent]) -> None:
        """Discard the chunks that became entirely free with these extents. Only that returns space to the cluster."""

        def find_free_chunks() -> list[Extent]:
            chunks: set[Extent] = set()
            for start, count in freed:
                chunks.update(whole_chunks(self._index.free_run(start), (start, count), self._layout.chunk))
            # Leave out a chunk that has any reserved block, because a put may be writing there.
            return sorted(chunks.intersection(subtract(sorted(chunks), self._io.reserved())))

        await self._io.discard(await self._database.run(find_free_chunks))

    def no_space_error(self, what: str) -> NoSpace:
        todo = "Extend its volume (on Kubernetes: raise objectServer.maxSize), or delete files"
        return NoSpace(what, where=self._device.where, todo=todo)
