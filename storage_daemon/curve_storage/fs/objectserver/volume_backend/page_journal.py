"""The pages of the index: changed in memory, made durable together by one write to a journal, later moved home.

A record of the journal is a header (checksum, the lap's name, the number of pages that the index has, and which ones
follow), those pages, and a trailer block with the lap's name. The trailer tells a record whose header is unreadable
from an unreadable block after the last record. One is written at a time, so only the last can be torn. When a lap is
full its pages go to their homes, and then the superblock names a new lap: all records so far are void.
"""

from __future__ import annotations

import asyncio
import os
import struct
from collections import Counter, OrderedDict
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from typing import Final

from crc32c import crc32c

from curve_storage.errors import Corruption, CurveError, FailedPrecondition, Internal, NoSpace
from curve_storage.fs.objectserver.volume_backend.device import Device, together
from curve_storage.fs.objectserver.volume_backend.layout import REBUILD_HINT, Layout, Superblock
from curve_storage.units import BLOCK_SIZE

CACHED: Final = 8192
"""Pages that are kept as they are at home."""
_READ_TOGETHER: Final = 16
_STRIPES_PROBED: Final = 16
_HEADER: Final = struct.Struct("<I16sQI")


class Pages:
    """Made by `open`. count: the length of the index. A failed write ends the device."""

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
        self._cached: OrderedDict[int, bytes] = OrderedDict()
        self.pinned = Counter([0])
        """These stay in memory once they are there. SQLite may want the first in the middle of a commit."""
        self._used = 0
        """Blocks of the journal."""
        self._waiting: list[asyncio.Future[None]] = []
        self._settling = False

    @classmethod
    async def open(cls, device: Device, layout: Layout) -> Pages:
        """Writes only to a blank volume, which gets `layout`. Raises as Superblock.decode and the device do."""
        first, unreadable = await device.read_around_damage(0, 1) if device.size else (bytes(BLOCK_SIZE), set())
        block = bytes(first)
        if unreadable:
            block = bytes(await device.read(layout.backup, 1))
        elif block == bytes(BLOCK_SIZE) and await _blank(device, layout):
            block = Superblock(layout, os.urandom(16), 0, os.urandom(16)).encode()
            await _write_superblock(device, layout, block)
        superblock = Superblock.decode(block, device.where)
        if superblock.rebuilding:
            raise Corruption("a rebuild of the index was interrupted", where=device.where, todo=REBUILD_HINT)
        pages = cls(device, superblock)
        await pages._replay()
        if unreadable or bytes((await device.read_around_damage(superblock.layout.backup, 1))[0]) != block:
            pages._used = max(pages._used, pages.layout.lap)  # the next change begins a lap, which writes both
        return pages

    @classmethod
    async def begin_rebuild(cls, device: Device, old: Superblock) -> Pages:
        """Discards the index. The store does not open until `finish_rebuild` has returned."""
        superblock = replace(old, lap=os.urandom(16), pages=0, rebuilding=True)
        await _write_superblock(device, old.layout, superblock.encode())
        return cls(device, superblock)

    async def finish_rebuild(self) -> None:
        await self.settle()
        self._superblock = replace(self._superblock, rebuilding=False)
        await self._begin_lap()

    async def _replay(self) -> None:
        """Applies the journal's records. Raises Corruption only if an unreadable block belongs to one of them."""
        journal, unreadable = await self._device.read_around_damage(1, self.layout.lap)
        while (at := self._used * BLOCK_SIZE) < len(journal):
            if self._used in unreadable:
                if self._superblock.lap in bytes(journal[at:]) or self._used + 1 in unreadable:
                    raise self._damaged_journal()
                if not self._used:  # the first record may be longer than a lap
                    journal, _ = await self._device.read_around_damage(1, self.layout.journal)
                    if self._superblock.lap in bytes(journal):
                        raise self._damaged_journal()
                return
            checksum, lap, count, changed = _HEADER.unpack_from(journal, at)
            if lap != self._superblock.lap:
                return
            first, blocks = at + _header_blocks(changed) * BLOCK_SIZE, _record_blocks(changed)
            end = at + (blocks - 1) * BLOCK_SIZE
            if end > len(journal):
                length = min(self._used + blocks, self.layout.journal)
                journal, unreadable = await self._device.read_around_damage(1, length)
            if crc32c(journal[at + 4 : end]) != checksum:
                if unreadable.intersection(range(self._used, self._used + blocks - 1)):
                    raise self._damaged_journal()
                # No more in this lap: a part of another record in this place could complete the torn one.
                self._used = self.layout.lap
                return
            for n, number in enumerate(struct.unpack_from(f"<{changed}I", journal, at + _HEADER.size)):
                self._journaled[number] = bytes(journal[first + n * BLOCK_SIZE : first + (n + 1) * BLOCK_SIZE])
            self.count = self._journaled_count = count
            self._used += blocks

    def _damaged_journal(self) -> Corruption:
        return Corruption("a record of the index's journal is unreadable", where=self._device.where, todo=REBUILD_HINT)

    def get(self, number: int) -> bytes | None:
        """None: it has to be loaded."""
        page = self._dirty.get(number) or self._writing.get(number) or self._journaled.get(number)
        if page is None and (page := self._cached.get(number)) is not None:
            self._cached.move_to_end(number)
        return page

    def set(self, number: int, page: bytes) -> None:
        """What is set without a wait between becomes durable as a whole or not at all."""
        self._dirty[number] = page
        self.count = max(self.count, number + 1)

    @property
    def crowded(self) -> bool:
        """Further changes should wait for `settle`."""
        return len(self._dirty) >= self.layout.lap // 4

    async def load(self, number: int) -> None:
        """Reads it and its neighbours. Now and then in vain: ask `get`."""
        within = number % self.layout.index
        before, first = self._superblock, number - within % _READ_TOGETHER
        count = min(_READ_TOGETHER, self.layout.index - first % self.layout.index)
        try:
            data = await self._device.read(self.layout.home(first), count)
        except Corruption:  # the damaged block may be a neighbour
            first, count = number, 1
            data = await self._device.read(self.layout.home(first), count)
        if self._superblock is before:  # else their homes have been written meanwhile
            self._keep({first + n: bytes(data[n * BLOCK_SIZE : (n + 1) * BLOCK_SIZE]) for n in range(count)})

    def _keep(self, pages: dict[int, bytes]) -> None:
        self._cached.update(pages)
        unwanted = (number for number in self._cached if number not in self.pinned)
        for number in list(islice(unwanted, max(0, len(self._cached) - CACHED))):
            del self._cached[number]

    async def settle(self) -> None:
        """When it returns, the pages as they were at the call are durable, and no other writer had the volume then."""
        self._device.check()
        if not self._settling:
            self._settling = True
            self._device.start(self._serve()).cancel()  # its answer, which nobody waits for
        self._waiting.append(waiter := asyncio.get_running_loop().create_future())
        await waiter

    async def _serve(self) -> None:
        while self._waiting:
            waiting, self._waiting = self._waiting, []
            failure: CurveError | None = None
            try:
                if self._dirty:
                    await self._commit()
                else:
                    await self._check_not_fenced()
            except CurveError as error:
                failure = error
            for waiter in waiting:
                with suppress(asyncio.InvalidStateError):
                    waiter.set_exception(failure) if failure else waiter.set_result(None)
        self._settling = False

    async def _check_not_fenced(self) -> None:
        """Any read is refused to a writer that has been fenced."""
        try:
            await self._device.read(0, 1)
        except Corruption:
            await self._device.read(self.layout.backup, 1)

    async def _commit(self) -> None:
        self._writing, self._dirty, count = self._dirty, {}, self.count
        blocks = _record_blocks(len(self._writing))
        try:
            if blocks > self.layout.journal:
                raise Internal(f"a change of {blocks} blocks does not fit into the journal")
            if self._used and self._used + blocks > self.layout.lap:
                await self._begin_lap()
            await self._device.write(1 + self._used, _record(self._superblock.lap, count, self._writing))
        except Exception as error:
            self._device.end(error if isinstance(error, NoSpace) else self._device.unusable(error))
            self._device.check()
        self._journaled.update(self._writing)
        self._writing, self._journaled_count = {}, count
        self._used += blocks

    async def _begin_lap(self) -> None:
        await together([self._device.write(self.layout.home(n), page) for n, page in self._journaled.items()])
        superblock = replace(self._superblock, lap=os.urandom(16), pages=self._journaled_count)
        await _write_superblock(self._device, self.layout, superblock.encode())
        self._keep(self._journaled)
        self._superblock, self._journaled, self._used = superblock, {}, 0

    async def begin_stripe(self, stripe: int) -> None:
        """Before anything else is written to it."""
        await self._device.write(stripe * self.layout.stripe, self._superblock.encode())


async def _write_superblock(device: Device, layout: Layout, block: bytes) -> None:
    """No record of the new lap is written before both are, so either of them leads to the same index."""
    await device.write(0, block)
    await device.write(layout.backup, block)


def _header_blocks(changed: int) -> int:
    return -(-(_HEADER.size + 4 * changed) // BLOCK_SIZE)


def _record_blocks(changed: int) -> int:
    return _header_blocks(changed) + changed + 1


def _record(lap: bytes, count: int, pages: dict[int, bytes]) -> bytes:
    header = _HEADER.pack(0, lap, count, len(pages)) + struct.pack(f"<{len(pages)}I", *pages)
    rest = b"".join([header.ljust(_header_blocks(len(pages)) * BLOCK_SIZE, b"\0")[4:], *pages.values()])
    return crc32c(rest).to_bytes(4, "little") + rest + lap.ljust(BLOCK_SIZE, b"\0")


async def _blank(device: Device, layout: Layout) -> bool:
    """Zeros wherever a store, or another kind of content, would have left a trace."""
    if layout.next_data(0, device.size) is None:
        raise FailedPrecondition(
            f"the volume is too small for objects: it needs more than {layout.data(0) * BLOCK_SIZE} bytes",
            where=device.where,
            todo="Extend it",
        )
    stripes = range(layout.stripe, device.size, layout.stripe)[:_STRIPES_PROBED]
    places = [(0, layout.lap), (layout.home(0), 1), (layout.backup, 2), *((start, 1) for start in stripes)]
    return all(bytes(data) == bytes(len(data)) for data in await together([device.read(*place) for place in places]))
