"""Copy the objects of a snapshot or a backup into a file system that cannot share them.

A snapshot is a sequence of *items*, such as inodes and slices. A *slice* is one written range of a file. Its data is
either *inline*, in the metadata, or in objects of OBJECT_SIZE bytes, called *blocks*.
An item's `index` numbers its file within the snapshot, from 0 for the top directory.

A `session` has the clients with which a tool or service, rather than a mount, uses one file system.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.errors import Corruption, NotFound, Unavailable
from curve_storage.fs.client.data.object_io import SliceStore
from curve_storage.fs.maintenance.session import MaintenanceSession
from curve_storage.fs.protocol.checksums import encode_checksums
from curve_storage.fs.protocol.model import OBJECT_SIZE, PIECE_SIZE
from curve_storage.fs.protocol.snapshots import TreeItem, TreeSlice
from curve_storage.untrusted import shell_word

ObjectReader = Callable[[TreeSlice, int], Awaitable[bytes]]
"""Returns the plaintext of one whole object of a slice, given the number of its block, or of its inline data."""
_MAX_CONCURRENT_COPIES: Final = 6
_STORE_TIMEOUT: Final = 120.0


def reader_of(session: MaintenanceSession) -> ObjectReader:
    """Return a reader for the objects of a file system's snapshots."""
    read_range = range_reader_of(session)

    async def read(item: TreeSlice, block: int) -> bytes:
        start = item.file_slice.offset + block * OBJECT_SIZE
        return await read_range(item, start, min(start + OBJECT_SIZE, item.file_slice.end))

    return read


def range_reader_of(session: MaintenanceSession) -> Callable[[TreeSlice, int, int], Awaitable[bytes]]:
    """Return a function that reads a slice of a snapshot between two file offsets."""
    objects = _open_slice_store(session)

    async def read(item: TreeSlice, start: int, end: int) -> bytes:
        try:
            return bytes(await objects.read(item.ino, item.file_slice, start, end))
        except NotFound as error:
            raise Corruption(
                "cannot read the snapshot: one of its objects is missing from the object store",
                where=error.where,
                todo=f"Run `curve fs fsck {shell_word(session.filesystem.name)}`",
            ) from error

    return read


class ObjectCopier:
    """Verifies and uploads objects for the restored directory, whose inode number is `top`.

    Each object becomes a slice of its own, so that only a few objects are in memory at a time. `inline_bytes` is the
    total of inline data that the restore may put on the metaservers; the rest becomes objects too. All data gets the
    encryption of the target file system.
    """

    def __init__(self, session: MaintenanceSession, top: int, read: ObjectReader, inline_bytes: int) -> None:
        self._objects = _open_slice_store(session)
        self._top = top
        self._read = read
        self._inline_bytes = inline_bytes
        self._slots = asyncio.Semaphore(_MAX_CONCURRENT_COPIES)

    async def copy(self, items: list[TreeItem]) -> list[TreeItem]:
        """Copy the file data of these snapshot items into new objects, and return items that refer to the copies.

        Raises Corruption, NoSpace or another CurveError.
        """
        return [each for copied in await gather_or_cancel(map(self._copy_item, items)) for each in copied]

    async def _copy_item(self, item: TreeItem) -> list[TreeItem]:
        if not isinstance(item, TreeSlice) or item.file_slice.is_hole:
            return [item]
        if 0 < item.file_slice.inline_bytes <= self._inline_bytes:
            self._inline_bytes -= item.file_slice.inline_bytes
            copy = self._objects.inline_slice(item.file_slice.offset, await self._read_verified(item, 0))
            return [TreeSlice(item.index, item.ino, copy)]
        starts = range(0, item.file_slice.length, OBJECT_SIZE)
        try:
            return await gather_or_cancel(self._copy_block(item, start) for start in starts)
        except TimeoutError:
            raise Unavailable(
                f"cannot copy an object for the restore: a store did not answer within {_STORE_TIMEOUT:g} s",
                todo="Retry when the store is available",
            ) from None

    async def _copy_block(self, item: TreeSlice, start: int) -> TreeItem:
        source = item.file_slice
        # The restore has reserved consecutive inode numbers, so the new file's number is known before it exists.
        ino = self._top + item.index
        offset, length = source.offset + start, min(OBJECT_SIZE, source.length - start)
        async with self._slots, asyncio.timeout(_STORE_TIMEOUT):
            data = await self._read_verified(item, start)
            copy = await self._objects.write(ino, offset, length, lambda at, n: data[at - offset : at - offset + n])
        # `SliceStore` tracks an uploaded object until it is released. A mount reports the oldest such object, so that
        # earlier ones that no file refers to can be deleted as orphans. A restore reports none, so all its objects are
        # safe until its session ends, and this one can be released before it is part of a file.
        self._objects.release([copy])
        return TreeSlice(item.index, ino, copy)

    async def _read_verified(self, item: TreeSlice, start: int) -> bytes:
        """Return a slice's inline data, or its object that begins at the offset `start` in the slice."""
        source = item.file_slice
        block = start // OBJECT_SIZE
        data = await self._read(item, block)
        is_intact = len(data) == min(OBJECT_SIZE, source.length - start)
        # A slice with a salt is encrypted. It has no checksums, and decrypting it has already verified it.
        if source.objects is not None and not source.salt:
            # The slice has a checksum of 4 bytes for every PIECE_SIZE bytes. Compare those from this object's start on.
            is_intact &= source.objects.checksums.startswith(encode_checksums(data), start // PIECE_SIZE * 4)
        if not is_intact:
            raise Corruption(
                "cannot restore the data of a file: its length or checksum does not match",
                where=source.objects.name(item.ino, block) if source.objects else f"file {item.index}",
                todo="Restore another snapshot or backup",
            )
        return data


def _open_slice_store(session: MaintenanceSession) -> SliceStore:
    metadata = session.metadata
    stall_monitor = StallMonitor(metadata.clock, session.filesystem.name)
    # The generation counts the restarts of a mount's data process, and this session is no mount.
    return SliceStore(session.stores, metadata, stall_monitor, generation=0)
