"""Write and read the objects of slices, with checksums, read-ahead and retries while the store is unavailable."""

from __future__ import annotations

import asyncio
import errno
import mmap
import struct
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar

from crc32c import crc32c

from curve_storage.aio import eager
from curve_storage.client.retry import Backoff
from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.errors import Corruption, CurveError, InvalidArgument, Unavailable
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.protocol.model import BLOCK, PIECE, Objects, Record
from curve_storage.objectstore.api import ObjectStore
from curve_storage.units import MiB

T = TypeVar("T")
_UPLOADS: Final = 6
_READ_AHEAD: Final = 8
"""The maximum number of blocks that are kept in memory for sequential readers."""
_COUNT_BITS: Final = 36
"""The low bits of an object number are a counter; the bits above them are the process generation."""
_STEP: Final = MiB
"""Objects larger than this are read and checksummed in a thread, this many bytes at a time."""
_BUFFERS_KEPT: Final = 1.0
"""Seconds after the last upload at which the upload buffers are freed."""


async def all_or_undone(works: Iterable[Coroutine[Any, Any, T]], undo: Callable[[list[T]], Awaitable[None]]) -> list[T]:
    """Run all coroutines to completion. If one fails, pass the others' results to `undo` and raise its error."""
    ends = await asyncio.gather(*works, return_exceptions=True)
    results = [end for end in ends if not isinstance(end, BaseException)]
    for end in ends:
        if isinstance(end, BaseException):
            with suppress(CurveError):
                await undo(results)
            raise end
    return results


def names_of(records: Iterable[tuple[int, Record]]) -> list[str]:
    """Return the names of all objects of these (inode number, slice) pairs."""
    return [name for node, one in records if one.objects for name in one.objects.names(node, one.length)]


class RecordObjects:
    """The object store client of one data process.

    Object names include the process generation, so they never collide with those of earlier processes.

    Attributes:
        healthy: Whether the most recent upload succeeded.
    """

    def __init__(self, store: ObjectStore, partitions: MetadataClient, stall: StallMonitor, generation: int) -> None:
        self.store = store
        self.works = False
        self._session = partitions.session
        self._calls = partitions.calls
        self._stall = stall
        self._count = generation << _COUNT_BITS
        self._uploads = asyncio.Semaphore(_UPLOADS)
        self._buffers: list[memoryview] = []
        self._idle: asyncio.TimerHandle | None = None
        self._blocks: OrderedDict[str, asyncio.Task[bytes]] = OrderedDict()
        self._fetching: dict[asyncio.Task[bytes], int] = {}
        """The inode of each read-ahead task that is still running."""
        self._spent: set[str] = set()
        """The read-ahead blocks that have been read to their end."""

    async def write(self, node: int, offset: int, length: int, read: Callable[[int, int], bytes]) -> Record:
        """Upload a range of a file and return the slice that refers to it.

        `read` returns the file's bytes at an offset and may be called from any thread. Its errors are propagated, as is
        NoSpace.
        """
        self._count += 1
        objects = Objects(self._session, self._count)

        async def put(block: int) -> bytes:
            name, start, size = objects.name(node, block), offset + block * BLOCK, min(BLOCK, length - block * BLOCK)
            async with self._uploads:
                if size > _STEP:
                    return await self._put_large(name, start, size, read)
                data = read(start, size)
                await self._patiently(lambda: self._put(name, data))
                return checksums_of(data)

        names = objects.names(node, length)
        checksums = await all_or_undone(map(put, range(len(names))), lambda _: self.store.delete(names))
        return Record(offset, length, Objects(objects.session, objects.number, b"".join(checksums)))

    async def store_data(self, node: int, record: Record) -> Record:
        """Upload a slice's inline data and return an equivalent slice that refers to the object. Raises NoSpace."""
        self._count += 1
        objects = Objects(self._session, self._count, checksums_of(record.data))
        async with self._uploads:
            await self._patiently(lambda: self._put(objects.name(node, 0), record.data))
        return Record(record.offset, record.length, objects)

    async def _put(self, name: str, data: bytes | memoryview) -> None:
        try:
            await self.store.put(name, data)
        except InvalidArgument as error:
            self.works = False
            raise OSError(errno.EIO, str(error)) from error
        except CurveError:
            self.works = False
            raise
        self.works = True

    async def _put_large(self, name: str, offset: int, size: int, read: Callable[[int, int], bytes]) -> bytes:
        """Upload a large block and return its checksums.

        Buffers are reused, because allocating costs more than copying.
        """
        buffer = self._buffers.pop() if self._buffers else memoryview(mmap.mmap(-1, BLOCK, mmap.MAP_PRIVATE))
        data, attempts = buffer[:size], 0

        def load() -> bytes:
            sums = []
            for at in range(0, size, _STEP):
                data[at : at + _STEP] = part = read(offset + at, min(_STEP, size - at))
                sums.append(checksums_of(part))
            return b"".join(sums)

        def attempt() -> Awaitable[None]:
            nonlocal attempts
            attempts += 1
            return self._put(name, data)

        sums = await asyncio.to_thread(load)
        await self._patiently(attempt)
        # Reuse the buffer only if there was no retry, because an abandoned attempt may still be reading it.
        if attempts == 1:
            self._buffers.append(buffer)
            if self._idle is not None:
                self._idle.cancel()
            self._idle = asyncio.get_running_loop().call_later(_BUFFERS_KEPT, self._buffers.clear)
        return sums

    async def delete(self, records: Iterable[tuple[int, Record]]) -> None:
        """Delete the objects of these (inode number, slice) pairs, without retrying. Raises Unavailable."""
        if names := names_of(records):
            await eager.in_a_task()
            await self.store.delete(names)

    async def read(self, node: int, record: Record, start: int, end: int) -> bytes:
        """Return the bytes of a slice between two file offsets. Raises NotFound or Corruption."""
        start, end = start - record.offset, end - record.offset
        if record.objects is None:
            return record.data[start:end] or bytes(end - start)
        parts = []
        for block in range(start // BLOCK, (end - 1) // BLOCK + 1):
            low, high = max(start, block * BLOCK), min(end, (block + 1) * BLOCK)
            name = record.objects.name(node, block)
            if (whole := self._blocks.get(name)) is not None:
                self._blocks.move_to_end(name)
                if high == min(record.length, (block + 1) * BLOCK):
                    self._spent.add(name)
            first = low // PIECE * PIECE if whole is None else block * BLOCK
            data = await (self._get(node, record, first, high) if whole is None else asyncio.shield(whole))
            parts.append(data[low - first : high - first])
        return b"".join(parts)

    def fetch_ahead(self, node: int, record: Record, start: int, end: int, *, needed: bool) -> None:
        """Start to fetch the blocks that contain this range of the file.

        `needed` means that a reader is waiting for the first block. Only such a block may evict one that has not been
        read yet; otherwise concurrent readers would keep evicting each other's blocks.
        """
        if record.objects is None:
            return
        for block in range((start - record.offset) // BLOCK, (end - 1 - record.offset) // BLOCK + 1):
            name = record.objects.name(node, block)
            if name not in self._blocks:
                if len(self._blocks) >= _READ_AHEAD:
                    done = [known for known, task in self._blocks.items() if task.done()]
                    idle = [known for known in done if known in self._spent] or (done if needed else [])
                    if not idle:
                        return
                    self._forget(idle[0])
                self._blocks[name] = asyncio.ensure_future(self._get(node, record, block * BLOCK, (block + 1) * BLOCK))
                self._fetching[self._blocks[name]] = node
                self._blocks[name].add_done_callback(partial(self._fetched, name))
            needed = False

    def _fetched(self, name: str, task: asyncio.Task[bytes]) -> None:
        self._fetching.pop(task, None)
        if (task.cancelled() or task.exception()) and self._blocks.get(name) is task:
            self._forget(name)

    def cancel_read_ahead(self, node: int) -> None:
        """Stop fetching blocks of a file that has no readers left."""
        if self._fetching:
            for name, task in list(self._blocks.items()):
                if self._fetching.get(task) == node and task.cancel():
                    self._forget(name)

    def _forget(self, name: str) -> None:
        self._blocks.pop(name, None)
        self._spent.discard(name)

    async def _get(self, node: int, record: Record, start: int, end: int) -> bytes:
        """Fetch and verify whole pieces of one block, from offset `start` in the slice to at least `end`."""
        assert record.objects is not None
        end, name = min(-(-end // PIECE) * PIECE, record.length), record.objects.name(node, start // BLOCK)
        data = await self._patiently(lambda: self.store.get(name, start % BLOCK, end - start))
        if len(data) != end - start or not record.objects.checksums.startswith(checksums_of(data), start // PIECE * 4):
            raise Corruption(
                "an object in the object store is corrupt: its length or checksum does not match",
                where=f"{self.store.where}/{name}",
                todo="Restore the object from a backup; `curve fs fsck` lists the affected files",
            )
        return data

    async def _patiently(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Retry an operation with backoff while the object store is unavailable, until the mount ends."""
        await eager.in_a_task()
        key, backoff = self._calls.next_key(), Backoff(0.05, 2.0)
        try:
            while self._calls.dead is None:
                try:
                    return await attempt()
                except Unavailable as error:
                    self._stall.waiting(key, str(error))
                await asyncio.sleep(backoff.next())
            raise self._calls.dead
        finally:
            self._stall.done(key)

    def stop(self) -> None:
        for task in list(self._blocks.values()):
            task.cancel()


def checksums_of(data: bytes) -> bytes:
    """Return the CRC32C of each piece of the data, as little-endian u32 values."""
    view = memoryview(data)
    sums = [crc32c(view[at : at + PIECE]) for at in range(0, len(data), PIECE)]
    return struct.pack(f"<{len(sums)}I", *sums)
