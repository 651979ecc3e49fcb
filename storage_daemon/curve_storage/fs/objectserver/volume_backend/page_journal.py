"""Keep the pages of the index in memory, and make changes durable through a write-ahead journal.

The *index* is the SQLite database that records where each object is on the volume. A *commit* writes all its changed
pages as one journal record. A *lap* is one pass through the journal. When that is full, its pages are written to their
*home addresses*, their permanent places on the volume. The *superblock* (block 0) then gets a new lap ID, which
invalidates all earlier records. The journal is longer than a lap only so that a single large record fits.

A changed page moves through four dictionaries: it is *dirty* until a commit begins, *writing* during the commit,
*journaled* until the lap ends, and then merely *cached*. Only a cached page may be evicted from memory.

The volume is divided into *stripes*, each of which holds `layout.index` consecutive pages of the index. The superblock
has a *backup* at `layout.backup`, which is kept up to date and is used if block 0 is unreadable.

An object server keeps its store on one block volume, the `device`, which is addressed in blocks. When another server
takes over the volume, this one is *fenced*: its reads and writes fail. Each object ends with a *footer* that describes
it, from which a lost index can be rebuilt.
"""

import asyncio
import os
from collections import Counter, OrderedDict
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from typing import Final

from curve_storage.aio.tasks import gather_all
from curve_storage.errors import Corruption, CurveError, FailedPrecondition, Internal, NoSpace
from curve_storage.fs.objectserver.volume_backend.device import Device
from curve_storage.fs.objectserver.volume_backend.journal_records import (
    JOURNAL_START,
    JournalReplay,
    encode_record,
    record_blocks,
)
from curve_storage.fs.objectserver.volume_backend.layout import REBUILD_HINT, Layout, Superblock
from curve_storage.units import BLOCK_SIZE

MAX_CACHED_PAGES: Final = 8192
"""The maximum number of clean pages in the cache."""
_READ_AHEAD_PAGES: Final = 16
"""The number of adjacent pages that one read loads."""
_STRIPES_PROBED: Final = 16
"""The number of stripes whose first block is checked before a volume counts as blank."""


class PageJournal:
    """The page cache and journal of the index. Create it with `open`.

    A failed journal write permanently fails the device.

    Attributes:
        count: The length of the index in pages.
        key: The superblock's key, which authenticates the footers from which a lost index is rebuilt.
    """

    def __init__(self, device: Device, superblock: Superblock) -> None:
        self._device = device
        self._superblock = superblock
        self.layout = superblock.layout
        self.key = superblock.key
        self.count = superblock.pages
        self._dirty: dict[int, bytes] = {}
        self._writing: dict[int, bytes] = {}
        self._journaled: dict[int, bytes] = {}
        self._journaled_count = superblock.pages
        """The length of the index as of the last journal record. Unlike `count`, it excludes uncommitted pages."""
        self._cached: OrderedDict[int, bytes] = OrderedDict()
        self.pinned = Counter([0])
        """How many users need each page to stay in memory. Such a page is not evicted.

        Page 0 is always pinned, because SQLite may read it in the middle of a commit.
        """
        self._used = 0
        """The number of journal blocks that have been written since the journal last started over."""
        self._waiting: list[asyncio.Future[None]] = []
        self._syncing = False

    @classmethod
    async def open(cls, device: Device, layout: Layout) -> PageJournal:
        """Read the superblock and replay the journal. A blank volume is formatted with `layout`.

        No other volume is written to. Raises the errors of `Superblock.decode` and of the device.
        """
        first, unreadable = await device.read_around_damage(0, 1) if device.size else (bytes(BLOCK_SIZE), set())
        block = bytes(first)
        if unreadable:
            block = bytes(await device.read(layout.backup, 1))
        elif block == bytes(BLOCK_SIZE) and await _is_blank(device, layout):
            block = Superblock(layout, os.urandom(16), 0, os.urandom(16)).encode()
            await _write_superblock(device, layout, block)
        superblock = Superblock.decode(block, device.where)
        if superblock.rebuilding:
            raise Corruption("a rebuild of the index was interrupted", where=device.where, todo=REBUILD_HINT)
        pages = cls(device, superblock)
        await pages._replay()
        copies_differ = bool(unreadable)
        if not copies_differ:
            backup, _ = await device.read_around_damage(superblock.layout.backup, 1)
            copies_differ = bytes(backup) != block
        if copies_differ:
            # A new lap rewrites both the superblock and its backup.
            pages._force_new_lap()
        return pages

    @classmethod
    async def begin_rebuild(cls, device: Device, old: Superblock) -> PageJournal:
        """Discard the index. The store cannot be opened until `finish_rebuild` has returned."""
        superblock = replace(old, lap_id=os.urandom(16), pages=0, rebuilding=True)
        await _write_superblock(device, old.layout, superblock.encode())
        return cls(device, superblock)

    async def finish_rebuild(self) -> None:
        await self.sync()
        self._superblock = replace(self._superblock, rebuilding=False)
        await self._begin_lap()

    def set_checked_rescue(self, rescued_epoch: int) -> None:
        """Record that the index was found intact after a rescue, in which the volume may have lost writes.

        `rescued_epoch` identifies the rescue. Only the next commit stores it, so that a store also opens on full disks.
        """
        self._superblock = replace(self._superblock, checked_rescue=rescued_epoch)
        self._force_new_lap()

    async def _replay(self) -> None:
        """Load the changed pages from the journal's records into memory."""
        replay = JournalReplay(self._device, self._superblock)
        await replay.run()
        self._journaled = replay.pages
        self.count = self._journaled_count = replay.index_pages
        self._used = replay.used_blocks
        # A new record must not overwrite a torn one, because it could be torn too. If the blocks that it did write
        # matched those that the old one lacks, the old record would become valid, and a later replay would apply it.
        if replay.is_torn:
            self._force_new_lap()

    def _force_new_lap(self) -> None:
        """Treat the journal as full, so that the next commit starts a new lap."""
        self._used = max(self._used, self.layout.lap_blocks)

    def get(self, number: int) -> bytes | None:
        """Return a page of the index from memory, or None if it must first be read with `load`."""
        page = self._dirty.get(number) or self._writing.get(number) or self._journaled.get(number)
        if page is None and (page := self._cached.get(number)) is not None:
            self._cached.move_to_end(number)
        return page

    def set(self, number: int, page: bytes) -> None:
        """Change a page in memory. Pages that are set without an `await` in between become durable atomically."""
        self._dirty[number] = page
        self.count = max(self.count, number + 1)

    @property
    def is_backlogged(self) -> bool:
        """Whether so many pages are dirty that further changes should wait for `sync`."""
        return len(self._dirty) >= self.layout.lap_blocks // 4

    async def load(self, number: int) -> None:
        """Read a page of the index and its neighbors from the volume into the cache.

        The result is discarded if the journal starts over during the read, so check with `get` afterwards.
        """
        before = self._superblock
        first, count = _read_ahead_group(number, pages_per_stripe=self.layout.index)
        try:
            data = await self._device.read(self.layout.home(first), count)
        # The corrupt block may be one of the neighbors, so read this page alone.
        except Corruption:
            first = number
            count = 1
            data = await self._device.read(self.layout.home(first), count)
        # If a new lap has begun, the home addresses were rewritten during the read and the data may be stale.
        if self._superblock is before:
            self._add_to_cache({first + n: bytes(data[n * BLOCK_SIZE : (n + 1) * BLOCK_SIZE]) for n in range(count)})

    def _add_to_cache(self, pages: dict[int, bytes]) -> None:
        self._cached.update(pages)
        unwanted = (number for number in self._cached if number not in self.pinned)
        for number in list(islice(unwanted, max(0, len(self._cached) - MAX_CACHED_PAGES))):
            del self._cached[number]

    async def sync(self) -> None:
        """Make all changes so far durable, and confirm that this writer had not been fenced at the time of the call."""
        self._device.check()
        if not self._syncing:
            self._syncing = True
            # The loop runs in a task, so it finds the waiter that is added below. It reports only through the waiters.
            # Cancelling the future that `start` returns discards its result, and does not stop it.
            unused_result = self._device.start(self._sync_loop())
            unused_result.cancel()
        self._waiting.append(waiter := asyncio.get_running_loop().create_future())
        await waiter

    async def _sync_loop(self) -> None:
        """Commit the dirty pages for all current waiters at once, until no waiter is left."""
        while self._waiting:
            waiting = self._waiting
            self._waiting = []
            failure: CurveError | None = None
            try:
                # A commit detects fencing by itself, because the write fails. Without one, a read must do that.
                if self._dirty:
                    await self._commit()
                else:
                    await self._check_not_fenced()
            except CurveError as error:
                failure = error
            for waiter in waiting:
                with suppress(asyncio.InvalidStateError):
                    if failure:
                        waiter.set_exception(failure)
                    else:
                        waiter.set_result(None)
        self._syncing = False

    async def _check_not_fenced(self) -> None:
        """Read one block, which raises Fenced if another writer has taken the volume."""
        try:
            await self._device.read(0, 1)
        except Corruption:
            await self._device.read(self.layout.backup, 1)

    async def _commit(self) -> None:
        """Write all dirty pages as one journal record. Pages that change meanwhile go into the next one."""
        self._writing = self._dirty
        self._dirty = {}
        count = self.count
        blocks = record_blocks(len(self._writing))
        try:
            if blocks > self.layout.journal:
                raise Internal(f"cannot update the store's index: {blocks} changed blocks do not fit into its journal")
            # A record that exceeds a lap by itself is written at the start of an empty journal.
            if self._used and self._used + blocks > self.layout.lap_blocks:
                await self._begin_lap()
            await self._device.write(
                JOURNAL_START + self._used, encode_record(self._superblock.lap_id, count, self._writing)
            )
        except Exception as error:
            # `fail` makes the device permanently unusable, and `check` then raises its error.
            self._device.fail(error if isinstance(error, NoSpace) else self._device.unusable(error))
            self._device.check()
        self._journaled.update(self._writing)
        self._writing = {}
        self._journaled_count = count
        self._used += blocks

    async def _begin_lap(self) -> None:
        """Empty the journal: write its pages to their permanent addresses, then invalidate its records.

        They are invalidated by writing a new random ID (the lap ID) to the superblock, which all later records carry.
        """
        await gather_all([self._device.write(self.layout.home(n), page) for n, page in self._journaled.items()])
        superblock = replace(self._superblock, lap_id=os.urandom(16), pages=self._journaled_count)
        await _write_superblock(self._device, self.layout, superblock.encode())
        # This also replaces older versions of these pages, which `load` may have read from their home addresses.
        self._add_to_cache(self._journaled)
        self._superblock = superblock
        self._journaled = {}
        self._used = 0

    async def begin_stripe(self, stripe: int) -> None:
        """Put a stripe (a section of the volume) into use by writing a copy of the superblock at its start.

        Call this before anything else is written to the stripe. The copy is never updated. It shows that a volume whose
        beginning was lost is not blank, and preserves the key for a rebuild of the index.
        """
        await self._device.write(stripe * self.layout.stripe, self._superblock.encode())


def _read_ahead_group(page: int, *, pages_per_stripe: int) -> tuple[int, int]:
    """Return the first page and the length of the group of pages that is read together with `page`.

    A group never spans two stripes, whose pages are not adjacent on the volume. With 40 pages per stripe, the groups
    begin at 0, 16, 32, 40, 56 and so on, and the one at 32 has only 8 pages.
    """
    stripe_start = page - page % pages_per_stripe
    first = page - (page - stripe_start) % _READ_AHEAD_PAGES
    return first, min(_READ_AHEAD_PAGES, stripe_start + pages_per_stripe - first)


async def _write_superblock(device: Device, layout: Layout, block: bytes) -> None:
    """Write the superblock and then its backup.

    No further journal record is written until both are complete, so either one leads to the same index.
    """
    await device.write(0, block)
    await device.write(layout.backup, block)


async def _is_blank(device: Device, layout: Layout) -> bool:
    """Return whether the volume has zeros wherever a store or other content would have left a trace."""
    has_room_for_objects = layout.next_data(0, device.size) is not None
    if not has_room_for_objects:
        raise FailedPrecondition(
            f"the volume is too small for objects: it needs more than {layout.data(0) * BLOCK_SIZE} bytes",
            where=device.where,
            todo="Extend the volume",
        )
    stripes = range(layout.stripe, device.size, layout.stripe)[:_STRIPES_PROBED]
    # Each place is an address and a length, in blocks.
    places = [
        (0, layout.lap_blocks),  # The superblock and the start of the journal.
        (layout.home(0), 1),  # The first page of the index.
        (layout.backup, 2),  # The superblock's backup, and the first block of object data, which follows it.
        *((start, 1) for start in stripes),  # The copies that `begin_stripe` writes.
    ]
    return all(bytes(data) == bytes(len(data)) for data in await gather_all([device.read(*place) for place in places]))
