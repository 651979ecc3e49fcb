"""Store the objects of file systems on one volume.

An *extent* is a run of consecutive blocks, and a *namespace* holds the objects of one file system. The *index* is an
SQLite database on the same volume, with each object's extents and the free space. A transaction changes it only in
memory, and `_pages.sync` makes that durable. The *footer* at the end of each object describes it, so that a lost index
can be rebuilt.

The store puts the volume into use one region at a time, as it needs space for objects or for the index.
`_allocator.end` is the block address up to which it has done so.

A put writes its data to free blocks first, and then records them in the index, so acknowledged data is never
overwritten. The blocks of a removed object are *erased*, which destroys its footer, before they are used again. While
blocks are written or erased, they are free in the index, and must be *reserved* so that no other put takes them. No
other task runs between the end of a transaction and the return to its caller, so it is enough to reserve them before
the next `await`.

In an *upload*, a mount writes most of the data instead (see `uploads`). Its commit then continues like a put.

A writer that was fenced without noticing has a stale index, so a reply that is based on the index alone first waits for
`_pages.sync`. That always writes or reads the volume, which fails for a fenced writer.
"""

import itertools
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Final

from crc32c import crc32c

from curve_storage.errors import Corruption, CurveError, InvalidArgument, NoSpace, NotFound, Unavailable
from curve_storage.fs.objectserver.volume_backend import footer
from curve_storage.fs.objectserver.volume_backend.allocator import Allocator
from curve_storage.fs.objectserver.volume_backend.database import Database
from curve_storage.fs.objectserver.volume_backend.device import BlockIO, Device
from curve_storage.fs.objectserver.volume_backend.extent_io import ExtentIO
from curve_storage.fs.objectserver.volume_backend.extents import (
    Extent,
    end_of,
    merge,
    slice_extents,
    subtract,
)
from curve_storage.fs.objectserver.volume_backend.index import Index, IndexEntry
from curve_storage.fs.objectserver.volume_backend.layout import Layout, Superblock
from curve_storage.fs.objectserver.volume_backend.page_journal import PageJournal
from curve_storage.fs.objectserver.volume_backend.uploads import Uploads
from curve_storage.objectstore.api import MARKER_NAME, RELEASED_SUFFIX, ObjectStore, StoreSpace, copy_if_small
from curve_storage.units import BLOCK_SIZE, MiB
from curve_storage.wire.messages import ChunkMeta
from curve_storage.wire.tickets import Ticket
from curve_storage.wire.write_tickets import Receipt

LISTING_PAGE_SIZE: Final = 2000
"""The maximum number of names in one page of a listing."""
_DELETE_BATCH_SIZE: Final = 128
"""The number of objects that are deleted in one batch, before other operations get to run."""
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
        self._io = ExtentIO(device, pages)
        self._allocator = Allocator(device, pages, self._database, self._index, self._io)
        self._uploads = Uploads(device, self._allocator, self._io)
        self.growth_limit = 0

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

        await self._allocator.extend_for_rebuild(max(end_of(extent) for extent in found.entry.extents))
        await self._allocator.change(add)

    async def read_index(self) -> tuple[list[tuple[int, str, IndexEntry]], list[str]]:
        """Return all entries and the inconsistencies in the index. Raises Unavailable if it cannot be read.

        A damaged index can list a name twice. Entries with blocks outside the volume are left out.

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
        used = [extent for _, _, entry in entries for extent in entry.extents]
        size = self._device.size
        readable = [(namespace, name, entry) for namespace, name, entry in entries if _lies_below(entry, size)]
        return readable, problems + self._find_space_problems(used=used, free=free)

    def set_checked_rescue(self, rescued_epoch: int) -> None:
        """Record, with the next change, that the index was intact after a rescue. Call it right after `open`."""
        self._pages.set_checked_rescue(rescued_epoch)

    def _find_space_problems(self, *, used: list[Extent], free: list[Extent]) -> list[str]:
        """Check that the extents of all objects and the free space cover each data block exactly once."""
        problems = []
        end = self._allocator.end
        extents = sorted(chain(free, used))
        if any(end_of(one) > next_start for one, (next_start, _) in itertools.pairwise(extents)):
            problems.append("some blocks belong to two objects, or to an object and to the free space")
        if _count_blocks(extents) != self._layout.capacity(end) or _count_blocks(free) != self._allocator.free:
            problems.append("objects and free space do not add up to the size of the store")
        if list(subtract(self._layout.data_regions(end), merge(used))) != merge(free):
            problems.append("the stored free map differs from the one that was rebuilt from the objects")
        return problems

    async def _begin(self) -> None:
        # An index without pages belongs to a blank volume, or to a rebuild that has just begun.
        if not self._pages.count:
            await self._database.change(self._index.create)
            await self._pages.sync()
        await self._allocator.load_totals()
        end = self._allocator.end
        if end > self._device.size:
            raise Corruption(
                f"the volume is smaller than the {end * BLOCK_SIZE} bytes that the object store already uses",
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
        return self._allocator.space(self.growth_limit)

    async def usable_space(self) -> StoreSpace:
        """Return `space`, but with no free bytes if the index cannot take another object."""
        index_full = await self._database.run(self._allocator.is_index_full)
        if index_full and not self._has_unused_region():
            return self.space()._replace(free=0)
        return self.space()

    def _has_unused_region(self) -> bool:
        """Return whether more of the volume can be put into use, which may make room for the index too."""
        return self._layout.next_data(self._allocator.end, self._device.size) is not None

    async def close(self) -> None:
        """Close the store without writing or waiting. Calls in progress raise Unavailable. This is idempotent."""
        self._device.fail(Unavailable("the store has been closed", where=self._device.where, todo="Retry in a moment"))
        self._uploads.close()
        self._database.close()

    # ---- Operations, each of which runs through Device.start

    async def _prepare(self, namespace: int) -> None:
        await self._allocator.change(partial(self._index.add_namespace, namespace))
        await self._pages.sync()

    async def _put(self, namespace: int, name: str, data: bytes | memoryview) -> None:
        """Write an object to free blocks, and publish it."""
        # A mount sends the object after its attempt to write it directly has failed.
        await self._uploads.abandon(namespace, name)
        try:
            extents = await self._allocator.allocate(name, len(data))
            await self._publish(namespace, name, IndexEntry(len(data), crc32c(data), extents), data)
        except NoSpace:
            # A retry of a put that has already succeeded needs no space.
            if not await self._is_stored(namespace, name, data):
                raise
            await self._pages.sync()

    async def _commit_upload(self, namespace: int, name: str, receipts: list[Receipt], rest: bytes) -> None:
        """Publish an object whose data, except for `rest`, a mount has written directly."""
        await self._publish(namespace, name, self._uploads.complete(namespace, name, receipts, rest), rest)

    async def _publish(self, namespace: int, name: str, entry: IndexEntry, rest: bytes | memoryview) -> None:
        """Write an object's remaining data and footer, record it in the index, and erase the one that it replaces."""
        with self._io.reserving(entry.extents):
            await self._write_with_footer(namespace, name, entry, rest)
            replaced_extents = await self._record_or_erase(namespace, name, entry)
        if replaced_extents is None:
            # The namespace is missing, so the object was not recorded. A rebuild must not find its footer either.
            await self._io.erase(entry.extents)
            raise self._missing_namespace_error(namespace)
        # This also makes the index durable, even if nothing was replaced.
        await self._io.erase(replaced_extents)

    async def _write_with_footer(self, namespace: int, name: str, entry: IndexEntry, rest: bytes | memoryview) -> None:
        # If a rebuild finds two footers that claim the same block, the one with the higher `order` wins.
        order = (self._epoch, next(self._serials))
        # The volume is written in requests of 1 MiB. Only the last one, with the footer, needs a copy.
        view = memoryview(rest)
        split = len(rest) // MiB * MiB
        tail = footer.append(self._pages.key, view[split:], footer.Footer(namespace, name, order, entry))
        written_blocks = (entry.size - len(rest)) // BLOCK_SIZE
        unwritten = slice_extents(entry.extents, written_blocks, _count_blocks(entry.extents))
        await self._io.write(unwritten, view[:split], memoryview(tail))

    async def _record_or_erase(self, namespace: int, name: str, entry: IndexEntry) -> list[Extent] | None:
        """Add a written object to the index. Return the extents that it replaces, or None if the namespace is missing.

        If the index is full, erase the object, so that a rebuild does not find it, and raise NoSpace.
        """

        def insert() -> list[Extent] | None:
            if not self._index.has_namespace(namespace):
                return None
            if self._allocator.is_index_full():
                what = "the store's index is full because it holds too many small objects"
                raise self._allocator.no_space_error(what)
            replaced_extents = self._index.remove(namespace, name)
            self._index.add(namespace, name, entry)
            return replaced_extents

        try:
            return await self._allocator.retry_with_more_space(lambda: self._allocator.change(insert))
        except NoSpace:
            await self._io.erase(entry.extents)
            raise

    async def _is_stored(self, namespace: int, name: str, data: bytes | memoryview) -> bool:
        try:
            # The extra byte reveals a longer object.
            return await self._get(namespace, name, 0, len(data) + 1) == data
        except NotFound, Corruption:
            return False

    async def _get(self, namespace: int, name: str, offset: int, length: int) -> bytes | memoryview:
        entry, namespace_exists = await self._database.run(partial(self._find, namespace, name))
        if not namespace_exists:
            await self._pages.sync()
            raise self._missing_namespace_error(namespace)
        # Before each request, the object server makes two empty reads: the object that marks the client's mount as
        # released must be missing, and the *marker* that identifies the file system must exist. These expected answers
        # skip `sync`, which would add a round trip, because the request itself detects fencing.
        if entry is None:
            is_release_check = not length and name.endswith(RELEASED_SUFFIX)
            if not is_release_check:
                await self._pages.sync()
            raise NotFound("there is no such object", where=self._where(namespace, name))
        end = min(entry.size, offset + length)
        if end <= offset:
            is_marker_check = not length and name == MARKER_NAME
            if not is_marker_check:
                await self._pages.sync()
            return b""
        try:
            return await self._read_range(namespace, name, entry, offset, end)
        except Corruption as error:
            # Without its marker, the file system's whole store is unusable, not just one object.
            if name == MARKER_NAME:
                raise self._device.unusable(error) from error
            raise

    async def _read_range(
        self, namespace: int, name: str, entry: IndexEntry, start: int, end: int
    ) -> bytes | memoryview:
        """Return the bytes between two offsets of an object. Raises Corruption."""
        first_block, within = divmod(start, BLOCK_SIZE)
        end_block = -(-end // BLOCK_SIZE)
        blocks = await self._io.read(slice_extents(entry.extents, first_block, end_block - first_block))
        data = copy_if_small(blocks[within : within + end - start])
        # The checksum covers the whole object, so only a complete read is verified.
        if len(data) == entry.size and crc32c(data) != entry.checksum:
            # Rule out that this writer was fenced and another one has reused the blocks.
            await self._pages.sync()
            raise Corruption(
                "an object is corrupt: its checksum does not match",
                where=self._where(namespace, name),
                todo="Replace the files that `curve fs fsck --data` lists",
            )
        return data

    def _find(self, namespace: int, name: str) -> tuple[IndexEntry | None, bool]:
        """Return the object's entry or None, and whether its namespace exists."""
        entry = self._index.find(namespace, name)
        return entry, entry is not None or self._index.has_namespace(namespace)

    async def _issue_tickets(self, namespace: int, names: list[str], expires: float) -> list[list[tuple[str, Ticket]]]:
        """Return the signed permissions with which a client reads these objects directly from the chunkservers."""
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
        # Run once even without names, because `erase` then confirms that this writer has not been fenced.
        for at in range(0, len(names) or 1, _DELETE_BATCH_SIZE):
            freed: list[Extent] = []
            # The reservation refers to the list itself, so it covers each extent as soon as that is appended.
            with self._io.reserving(freed):
                try:
                    for name in names[at : at + _DELETE_BATCH_SIZE]:
                        freed += await self._allocator.change(partial(self._index.remove, namespace, name))
                finally:
                    await self._io.erase(freed)
            # The objects are deleted even if the discard fails.
            with suppress(CurveError):
                await self._allocator.discard_free_chunks(freed)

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

        while names := await self._allocator.change(next_batch):
            try:
                await self._delete(namespace, names)
            except Unavailable:
                # If the namespace is gone, a concurrent call has already cleared it.
                if await self._database.run(partial(self._index.has_namespace, namespace)):
                    raise
        await self._pages.sync()

    # ---- Errors

    def _where(self, namespace: int, name: str = "") -> str:
        return f"{self._device.where}/{namespace}/{name}".rstrip("/")

    def _missing_namespace_error(self, namespace: int) -> Unavailable:
        return Unavailable(
            "the volume does not contain this file system",
            where=self._where(namespace),
            todo="Check that this is the volume on which the file system was created",
        )


def _lies_below(entry: IndexEntry, end: int) -> bool:
    return all(end_of(extent) <= end for extent in entry.extents)


def _count_blocks(extents: list[Extent]) -> int:
    return sum(count for _, count in extents)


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

    async def begin_upload(self, name: str, size: int) -> list[tuple[str, ChunkMeta]]:
        return await self._start(self._store._uploads.begin(self._namespace, name, size))

    async def commit_upload(self, name: str, receipts: list[Receipt], rest: bytes) -> None:
        await self._start(self._store._commit_upload(self._namespace, name, receipts, rest))

    async def delete(self, names: list[str]) -> None:
        await self._start(self._store._delete(self._namespace, names))

    async def listing(self, after: str) -> list[tuple[str, int]]:
        return await self._start(self._store._listing(self._namespace, after))

    async def space(self) -> StoreSpace:
        await self._start(self._store._pages.sync())
        return await self._store.usable_space()

    async def clear(self) -> None:
        await self._start(self._store._clear(self._namespace))
