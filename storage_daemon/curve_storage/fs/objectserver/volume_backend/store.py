"""Store the objects of file systems on one volume.

An *extent* is a run of consecutive blocks, and a *namespace* holds the objects of one file system. The *index* is an
SQLite database on the same volume, with each object's extents and the free space. A transaction changes it only in
memory, and `PageJournal.sync` makes that durable. The *footer* at the end of each object describes it, so that a lost
index can be rebuilt. The volume is put into use one *stripe* at a time, each with room for index pages and for data.

A put writes its data to free blocks first, and then records them in the index, so acknowledged data is never
overwritten. Some blocks that are free in the index are *held* in memory and not allocated: while they are being
written or discarded, and until the delete that freed them is durable.

A writer that was fenced without noticing has a stale index, so a reply that is based on the index alone first waits for
`sync`. That always writes or reads the volume, which fails for a fenced writer.

To *discard* blocks is to make them read as zeros. Only discarding a whole chunk frees its space. The blocks of a
removed object are discarded before they are used again. That erases its footer, so that a rebuild does not restore the
object, and lets the chunkservers treat the next write as one to unwritten blocks. It also revokes the object's
*tickets*, with which clients read its blocks directly from the chunkservers.

The object server tests for two special objects with empty reads before it serves a request. The *marker* identifies the
file system, and an object whose name ends with RELEASED_SUFFIX says that a mount was *released*, and must be refused.

No other task runs between the end of a transaction and the return to its caller. Blocks that a transaction has chosen
or freed are therefore safe from other puts, as long as the caller holds them before it next waits.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import chain
from typing import Final, TypeVar

from crc32c import crc32c

from curve_storage.aio.tasks import gather_all
from curve_storage.errors import Corruption, CurveError, InvalidArgument, NoSpace, NotFound, Unavailable
from curve_storage.fs.objectserver.volume_backend import footer
from curve_storage.fs.objectserver.volume_backend.database import Database
from curve_storage.fs.objectserver.volume_backend.device import BlockIO, Device
from curve_storage.fs.objectserver.volume_backend.extents import (
    Extent,
    end_of,
    merge,
    slice_extents,
    subtract,
    whole_chunks,
)
from curve_storage.fs.objectserver.volume_backend.index import Index, IndexEntry
from curve_storage.fs.objectserver.volume_backend.layout import Layout, Superblock
from curve_storage.fs.objectserver.volume_backend.page_journal import PageJournal
from curve_storage.objectstore.api import MARKER_NAME, RELEASED_SUFFIX, ObjectStore, StoreSpace, copy_if_small
from curve_storage.units import BLOCK_SIZE, MiB
from curve_storage.wire.tickets import Ticket

T = TypeVar("T")
LISTING_PAGE_SIZE: Final = 2000
"""The maximum number of names in one page of a listing."""
_DELETE_BATCH_SIZE: Final = 128
"""The number of objects that are deleted in one batch, before other operations get to run."""
_MAX_CONCURRENT_EXTENTS: Final = 32
"""The maximum number of concurrent I/Os for one object.

An object can have a thousand extents, and that many simultaneous requests would stall the event loop.
"""
_MAX_EXTENTS_WITH_TICKETS: Final = 8
"""An object with more extents gets no tickets."""
_DEFAULT_LAYOUT: Final = Layout()


class VolumeObjectStore:
    """The object store on a volume. Create it with `open`.

    An operation runs to completion even if its caller is cancelled.

    Attributes:
        growth_limit: The size in bytes up to which the volume is expected to grow. It only affects `space`.
    """

    def __init__(self, device: Device, pages: PageJournal, epoch: int) -> None:
        self._epoch = epoch
        self._serials = itertools.count()
        self._device = device
        self._pages = pages
        self._layout = pages.layout
        self._database = Database(device, pages)
        self._index = Index(self._database.sql)
        self._end = 0
        """The block address up to which the volume has been put into use."""
        self._free = 0
        """The number of free blocks below that address, according to the index."""
        self._held: dict[object, list[Extent]] = {}
        self._reading: dict[asyncio.Event, list[Extent]] = {}
        """The extents of each read in progress, with the event that is set when it ends."""
        self.growth_limit = 0
        self._extending = asyncio.Lock()

    @classmethod
    async def open(
        cls, blocks: BlockIO, where: str, layout: Layout = _DEFAULT_LAYOUT, *, epoch: int = 0
    ) -> VolumeObjectStore:
        """Open the store. A blank volume is formatted with `layout`; any other volume is not written to.

        Every earlier writer must have been fenced, and must have had a lower `epoch`.

        Raises:
            FailedPrecondition: The volume contains something else.
            CurveError: NewerVersion, Corruption, Fenced or Unavailable.
        """
        device = Device(blocks, where)
        store = None
        try:
            pages = await PageJournal.open(device, layout)
            if pages.count:
                await pages.load(0)
            store = cls(device, pages, epoch)
            await device.start(store._begin())
        except BaseException:
            if store is not None:
                await store.close()
            raise
        return store

    @classmethod
    async def rebuild(
        cls, device: Device, old: Superblock, found: list[footer.Footer], epoch: int
    ) -> VolumeObjectStore:
        """Replace the index with one that contains these objects, whose names and blocks must be distinct."""
        store = cls(device, await PageJournal.begin_rebuild(device, old), epoch)
        try:
            await store._begin()
            for each in sorted(found):
                await store._adopt(each)
            await store._pages.finish_rebuild()
        except BaseException:
            await store.close()
            raise
        return store

    async def _adopt(self, found: footer.Footer) -> None:
        """Add an object that a rebuild has found to the index."""

        def add() -> None:
            self._index.add_namespace(found.namespace)
            self._index.add(found.namespace, found.name, found.entry)

        end = max(end_of(extent) for extent in found.entry.extents)
        # Put stripes into use until they contain the object. Each also brings more room for the index, so go on while
        # that is three quarters full, as `_is_index_full` requires. If no stripe is left, a rebuild may use most of the
        # last quarter too, because failing would leave the store unusable.
        while self._end < end or self._pages.count >= self._layout.pages(self._end) * 3 // 4:
            if not await self._extend():
                break
        if self._pages.count >= self._layout.pages(self._end) * 15 // 16:
            raise self._no_space_error("the rebuilt index does not fit into the volume")
        await self._change(add)

    async def read_index(self) -> tuple[list[tuple[int, str, IndexEntry]], list[str]]:
        """Return all entries and the inconsistencies in the index. Raises Unavailable if it cannot be read.

        The whole index stays in memory afterwards, so do not call this on a store that serves clients.
        """
        for number in range(self._pages.count):
            # A pinned page is never evicted from memory.
            self._pages.pinned[number] += 1
            if self._pages.get(number) is None:
                # The corrupt page may be unused. If it is needed, the transaction below fails.
                with suppress(Corruption):
                    await self._pages.load(number)
        index = self._index
        problems, entries, free = await self._database.run(
            lambda: (index.structural_problems(), index.entries(), index.all_free())
        )
        owned = sorted(chain(free, *(entry.extents for _, _, entry in entries)))
        if any(end_of(one) > next_start for one, (next_start, _) in itertools.pairwise(owned)):
            problems.append("some blocks belong to two objects, or to an object and to the free space")
        if sum(n for _, n in owned) != self._layout.capacity(self._end) or sum(n for _, n in free) != self._free:
            problems.append("objects and free space do not add up to the size of the store")
        used = merge(extent for _, _, entry in entries for extent in entry.extents)
        if list(subtract(self._layout.data_regions(self._end), used)) != merge(free):
            problems.append("the stored free map differs from the one that was rebuilt from the objects")
        return entries, problems

    async def _begin(self) -> None:
        # An index without pages belongs to a blank volume, or to a rebuild that has just begun.
        if not self._pages.count:
            await self._database.change(self._index.create)
            await self._pages.sync()
        self._end, self._free = await self._database.run(self._index.totals)
        if self._end > self._device.size:
            raise Corruption(
                f"the volume is smaller than the {self._end * BLOCK_SIZE} bytes that the object store already uses",
                where=self._device.where,
                todo="Restore its size with `curve volume extend`",
            )

    @property
    def broken(self) -> CurveError | None:
        """The error that every call raises after fencing, a failed index write or `close`, or None before that."""
        return self._device.broken

    def store_for(self, filesystem: int) -> ObjectStore:
        """Return the view of the store that contains one file system's objects."""
        return _Namespace(self, self._device, filesystem)

    def space(self) -> StoreSpace:
        """Return the space for objects. Each object and its footer occupy whole allocation units."""
        size = self._device.size
        capacity = self._layout.capacity
        held = sum(count for _, count in self._all_held())
        free = max(0, capacity(size) - capacity(self._end) + self._free - held)
        limit = capacity(max(size, self.growth_limit // BLOCK_SIZE))
        return StoreSpace(capacity(size) * BLOCK_SIZE, free * BLOCK_SIZE, limit * BLOCK_SIZE)

    async def usable_space(self) -> StoreSpace:
        """Return `space`, but with no free bytes if the index cannot take another object."""
        index_full = await self._database.run(self._is_index_full)
        if index_full and self._layout.next_data(self._end, self._device.size) is None:
            return self.space()._replace(free=0)
        return self.space()

    async def close(self) -> None:
        """Close the store without writing or waiting. Calls in progress raise Unavailable. This is idempotent."""
        self._device.fail(Unavailable("the store has been closed", where=self._device.where, todo="Retry in a moment"))
        self._database.close()

    # ---- Operations, each of which runs through Device.start

    async def _prepare(self, namespace: int) -> None:
        await self._change(partial(self._index.add_namespace, namespace))
        await self._pages.sync()

    async def _put(self, namespace: int, name: str, data: bytes | memoryview) -> None:
        """Write an object to free blocks, record it in the index, and erase the object that it replaces."""
        try:
            extents = await self._allocate(name, len(data))
            with self._holding(extents):
                entry = IndexEntry(len(data), crc32c(data), extents)
                # If a rebuild finds two footers that claim the same block, the one with the higher `order` wins.
                order = (self._epoch, next(self._serials))
                # The volume is written in requests of 1 MiB. Only the last one, with the footer, needs a copy.
                view = memoryview(data)
                split = len(data) // MiB * MiB
                tail = footer.append(self._pages.key, view[split:], footer.Footer(namespace, name, order, entry))
                await self._write(extents, view[:split], memoryview(tail))
                try:
                    replaced = await self._retry_with_more_space(
                        partial(self._change, partial(self._replace, namespace, name, entry))
                    )
                except NoSpace:
                    # The index is full. The object and its footer were written, and a rebuild must not find them.
                    await self._erase(extents)
                    raise
        except NoSpace:
            with suppress(NotFound, Corruption):
                # A retry of a put that already succeeded needs no space. The extra byte reveals a longer object.
                if await self._get(namespace, name, 0, len(data) + 1) == data:
                    return await self._pages.sync()
            raise
        # None means that the namespace is missing, so the new blocks are the unused ones. This also syncs the index.
        await self._erase(extents if replaced is None else replaced)
        if replaced is None:
            raise self._missing_namespace_error(namespace)

    async def _get(self, namespace: int, name: str, offset: int, length: int) -> bytes | memoryview:
        entry, namespace_exists = await self._database.run(partial(self._find, namespace, name))
        if entry is None:
            # A fenced writer's index may lack the object, so `sync` must confirm the answer. The exception is the empty
            # read that tests whether a mount was released. It precedes every request, and the request itself detects
            # fencing, so waiting here too would add a round trip to each.
            if length or not namespace_exists or not name.endswith(RELEASED_SUFFIX):
                await self._pages.sync()
            if not namespace_exists:
                raise self._missing_namespace_error(namespace)
            raise NotFound("there is no such object", where=self._where(namespace, name))
        end = min(entry.size, offset + length)
        if end <= offset:
            # Skip the fencing check for an empty read of the marker object. It precedes another call, which detects
            # fencing itself.
            if name != MARKER_NAME or length:
                await self._pages.sync()
            return b""
        first, within = divmod(offset, BLOCK_SIZE)
        extents = slice_extents(entry.extents, first, -(-end // BLOCK_SIZE) - first)
        try:
            with self._reading_from(extents):
                parts: list[memoryview] = []
                for at in range(0, len(extents), _MAX_CONCURRENT_EXTENTS):
                    parts += await gather_all(
                        [self._device.read(*extent) for extent in extents[at : at + _MAX_CONCURRENT_EXTENTS]]
                    )
            blocks = parts[0] if len(parts) == 1 else memoryview(b"".join(parts))
            data = copy_if_small(blocks[within : within + end - offset])
            # The checksum covers the whole object, so only a complete read is verified. Before reporting damage, rule
            # out that this writer was fenced and another one has reused the blocks.
            if len(data) == entry.size and crc32c(data) != entry.checksum:
                await self._pages.sync()
                raise Corruption(
                    "an object is corrupt: its checksum does not match",
                    where=self._where(namespace, name),
                    todo="Replace the files that `curve fs fsck --data` lists",
                )
        except Corruption as error:
            # Without its marker object, the file system's whole store is unusable, not just one object.
            if name == MARKER_NAME:
                raise self._device.unusable(error) from error
            raise
        return data

    async def _issue_tickets(self, namespace: int, names: list[str], expires: float) -> list[list[tuple[str, Ticket]]]:
        entries = await self._database.run(lambda: [self._index.find(namespace, name) for name in names])
        # Do not await from here on: only a discard that begins after a ticket was issued revokes it. If this writer has
        # been fenced, the chunkservers refuse its tickets.
        return [[] if entry is None else self._tickets_for(entry, expires) for entry in entries]

    def _tickets_for(self, entry: IndexEntry, expires: float) -> list[tuple[str, Ticket]]:
        """Return tickets for exactly the data of an object, without its footer, or an empty list."""
        if len(entry.extents) > _MAX_EXTENTS_WITH_TICKETS:
            return []
        issued: list[tuple[str, Ticket]] = []
        rest = entry.size
        for start, count in slice_extents(entry.extents, 0, -(-entry.size // BLOCK_SIZE)):
            if not (more := self._device.issue_tickets(start, min(rest, count * BLOCK_SIZE), expires)):
                return []
            issued += more
            rest -= count * BLOCK_SIZE
        return issued

    async def _delete(self, namespace: int, names: list[str]) -> None:
        if not await self._database.run(partial(self._index.has_namespace, namespace)):
            await self._pages.sync()
            raise self._missing_namespace_error(namespace)
        # Run once even without names, because `_erase` then confirms that this writer has not been fenced.
        for at in range(0, len(names) or 1, _DELETE_BATCH_SIZE):
            freed: list[Extent] = []
            # The hold refers to the list itself, so it covers each extent as soon as that is appended.
            with self._holding(freed):
                try:
                    for name in names[at : at + _DELETE_BATCH_SIZE]:
                        freed += await self._change(partial(self._index.remove, namespace, name))
                finally:
                    await self._erase(freed)
            # The objects are deleted even if the discard fails.
            with suppress(CurveError):
                await self._discard_free_chunks(freed)

    async def _listing(self, namespace: int, after: str) -> list[tuple[str, int]]:
        names, namespace_exists = await self._database.run(
            lambda: (self._index.names(namespace, after, LISTING_PAGE_SIZE), self._index.has_namespace(namespace))
        )
        await self._pages.sync()
        if not namespace_exists:
            raise self._missing_namespace_error(namespace)
        return names

    async def _clear(self, namespace: int) -> None:
        def next_batch() -> list[str]:
            names = [name for name, _ in self._index.names(namespace, "", _DELETE_BATCH_SIZE)]
            if not names:
                self._index.remove_namespace(namespace)
            return names

        while names := await self._change(next_batch):
            try:
                await self._delete(namespace, names)
            except Unavailable:
                # If the namespace is gone, a concurrent call has already cleared it.
                if await self._database.run(partial(self._index.has_namespace, namespace)):
                    raise
        await self._pages.sync()

    # ---- Transactions

    async def _change(self, work: Callable[[], T]) -> T:
        """Run a transaction that modifies the index, and refresh the totals that are kept in memory."""
        result, (self._end, self._free) = await self._database.change(lambda: (work(), self._index.totals()))
        return result

    def _is_index_full(self) -> bool:
        # Reserve the last quarter of the index for deletes, each of which may add rows of free space.
        allowed = self._layout.pages(self._end) * 3 // 4
        # The first test only avoids the query for SQLite's unused pages in the usual case.
        return self._pages.count >= allowed and self._pages.count - self._index.spare_pages() >= allowed

    def _find(self, namespace: int, name: str) -> tuple[IndexEntry | None, bool]:
        """Return the object's entry or None, and whether its namespace exists."""
        entry = self._index.find(namespace, name)
        return entry, entry is not None or self._index.has_namespace(namespace)

    def _choose_extents(self, name: str, size: int, *, contiguous: bool) -> list[Extent]:
        """Choose free extents for an object.

        This iterates, because more extents can make the footer need another block.
        """
        extents: list[Extent] = []
        count = 0
        find = self._index.best_fit if contiguous else self._index.longest_free
        while (needed := footer.blocks_needed(size, name, len(extents) or 1)) > count:
            count = -(-needed // self._layout.unit) * self._layout.unit
            extents = find(count, self._all_held())
            if sum(length for _, length in extents) < count:
                raise self._no_space_error("the store is full")
        return extents

    def _replace(self, namespace: int, name: str, entry: IndexEntry) -> list[Extent] | None:
        """Insert an object and return the extents of the one that it replaced, or None if the namespace is missing."""
        if not self._index.has_namespace(namespace):
            return None
        if self._is_index_full():
            raise self._no_space_error("the store's index is full because it holds too many small objects")
        replaced = self._index.remove(namespace, name)
        self._index.add(namespace, name, entry)
        return replaced

    # ---- Space management

    async def _allocate(self, name: str, size: int) -> list[Extent]:
        """Choose the blocks of an object, which the caller must hold at once.

        Each extent costs a request to a chunkserver, so an object is split only if the whole volume has no gap for it.
        """
        choose = partial(self._choose_extents, name, size)
        try:
            return await self._retry_with_more_space(partial(self._database.run, partial(choose, contiguous=True)))
        except NoSpace:
            return await self._database.run(partial(choose, contiguous=False))

    async def _retry_with_more_space(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Run `attempt`, putting more of the volume into use for as long as it raises NoSpace."""
        while True:
            end = self._end
            try:
                return await attempt()
            except NoSpace:
                async with self._extending:
                    # Another operation may have extended the space in the meantime.
                    if self._end == end and not await self._extend():
                        raise

    async def _extend(self) -> bool:
        """Put the next data region of the volume into use. Return False if there is none."""
        end = self._end
        extent = self._layout.next_data(end, self._device.size)
        if extent is None:
            return False
        # A new stripe needs its copy of the superblock. Stripe 0 has the original, and a stripe that was partly used
        # before the volume grew has its copy already.
        if end and end % self._layout.stripe == 0:
            await self._pages.begin_stripe(end // self._layout.stripe)
        await self._change(partial(self._index.extend, extent))
        return True

    @contextmanager
    def _holding(self, extents: list[Extent]) -> Iterator[None]:
        """Keep these extents from being allocated for the duration of the context."""
        self._held[key := object()] = extents
        try:
            yield
        finally:
            del self._held[key]

    @contextmanager
    def _reading_from(self, extents: list[Extent]) -> Iterator[None]:
        """Keep these extents of an object from being erased for the duration of the context."""
        self._reading[ended := asyncio.Event()] = extents
        try:
            yield
        finally:
            del self._reading[ended]
            ended.set()

    def _all_held(self) -> list[Extent]:
        return merge(chain.from_iterable(self._held.values()))

    async def _overwrite(self, extents: list[Extent], operations: list[Awaitable[None]]) -> None:
        """Run writes or discards of these extents. If one fails, the extents are never allocated again."""
        try:
            await gather_all(operations)
        except BaseException:
            # Hold these blocks permanently: the failed write may still be applied until the next writer fences this
            # one.
            self._held[object()] = extents
            raise

    async def _write(self, extents: list[Extent], *buffers: memoryview) -> None:
        """Write the concatenation of the buffers, each of which consists of whole blocks, to the extents."""
        parts: list[tuple[int, memoryview]] = []
        written = 0
        for data in buffers:
            for start, count in slice_extents(extents, written, len(data) // BLOCK_SIZE):
                parts.append((start, data[: count * BLOCK_SIZE]))
                data = data[count * BLOCK_SIZE :]
                written += count
        for at in range(0, len(parts), _MAX_CONCURRENT_EXTENTS):
            await self._overwrite(
                extents, [self._device.write(*part) for part in parts[at : at + _MAX_CONCURRENT_EXTENTS]]
            )

    async def _erase(self, extents: list[Extent]) -> None:
        """Make the index durable, then discard these extents, which have just become free, and allow their reuse.

        If a discard fails, the extents stay held until the store is opened again, and no error is raised. At worst, a
        rebuild of the index then restores an object that no file refers to.
        """
        if not extents:
            return await self._pages.sync()
        extents = merge(extents)
        key = object()
        self._held[key] = extents
        await self._pages.sync()
        # Wait for the reads that overlap these extents, because a discard would turn their data into zeros.
        for ended, reading in list(self._reading.items()):
            if list(subtract(reading, extents)) != reading:
                await ended.wait()
        with suppress(CurveError):
            for at in range(0, len(extents), _MAX_CONCURRENT_EXTENTS):
                await gather_all([self._device.discard(*each) for each in extents[at : at + _MAX_CONCURRENT_EXTENTS]])
            del self._held[key]

    async def _discard_free_chunks(self, freed: list[Extent]) -> None:
        """Discard the chunks that became entirely free with these extents, returning their space to the cluster."""

        def unused() -> list[Extent]:
            runs = ((self._index.free_run(extent[0]), extent) for extent in freed)
            chunks = {chunk for run, extent in runs for chunk in whole_chunks(run, extent, self._layout.chunk)}
            # Leave out a chunk that has any held block, because a put may be writing there.
            return sorted(chunks.intersection(subtract(sorted(chunks), self._all_held())))

        chunks = await self._database.run(unused)
        with self._holding(chunks):
            await self._overwrite(chunks, [self._device.discard(*chunk) for chunk in chunks])

    # ---- Errors

    def _where(self, namespace: int, name: str = "") -> str:
        return f"{self._device.where}/{namespace}/{name}".rstrip("/")

    def _no_space_error(self, what: str) -> NoSpace:
        todo = "Extend its volume (on Kubernetes: raise objectServer.maxSize), or delete files"
        return NoSpace(what, where=self._device.where, todo=todo)

    def _missing_namespace_error(self, namespace: int) -> Unavailable:
        return Unavailable(
            "the volume does not contain this file system",
            where=self._where(namespace),
            todo="Check that this is the volume on which the file system was created",
        )


class _Namespace:
    """Implements `ObjectStore` for one file system. Only `prepare` creates the namespace, and `clear` removes it.

    A put continues if its caller is cancelled, so the caller must not change the data afterwards.
    """

    def __init__(self, store: VolumeObjectStore, device: Device, namespace: int) -> None:
        self._store = store
        self._start = device.start
        self._namespace = namespace
        self.where = store._where(namespace)

    async def prepare(self) -> None:
        await self._start(self._store._prepare(self._namespace))

    async def put(self, name: str, data: bytes | memoryview) -> None:
        await self._start(self._store._put(self._namespace, name, data))

    async def get(self, name: str, offset: int, length: int) -> bytes | memoryview:
        if offset < 0 or length < 0:
            raise InvalidArgument(
                f"cannot read an invalid range of {length} bytes at offset {offset}",
                where=name,
                todo="Upgrade the client",
            )
        return await self._start(self._store._get(self._namespace, name, offset, length))

    async def issue_tickets(self, names: list[str], expires: float) -> list[list[tuple[str, Ticket]]]:
        return await self._start(self._store._issue_tickets(self._namespace, names, expires))

    async def delete(self, names: list[str]) -> None:
        await self._start(self._store._delete(self._namespace, names))

    async def listing(self, after: str) -> list[tuple[str, int]]:
        return await self._start(self._store._listing(self._namespace, after))

    async def space(self) -> StoreSpace:
        await self._start(self._store._pages.sync())
        return await self._store.usable_space()

    async def clear(self) -> None:
        await self._start(self._store._clear(self._namespace))
