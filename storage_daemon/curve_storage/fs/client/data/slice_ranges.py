"""Fetch a range of a slice from the object store or the chunkservers, and verify it against the slice's checksums."""

from __future__ import annotations

import asyncio
from typing import Final

from curve_storage.errors import Corruption
from curve_storage.fs.client.stores import StoreSet
from curve_storage.fs.protocol.checksums import is_range_intact
from curve_storage.fs.protocol.model import OBJECT_SIZE, PIECE_SIZE, Slice
from curve_storage.units import BLOCK_SIZE, MiB

MIN_DIRECT_LENGTH = MiB
"""The length in bytes from which a slice is read directly. A shorter one is not worth a request for tickets."""
_OBJECTS_PER_REQUEST: Final = 4
"""The number of adjacent objects of a slice whose tickets are requested together."""


async def read_from_store(stores: StoreSet, ino: int, file_slice: Slice, start: int, end: int) -> memoryview:
    """Return the bytes between two offsets of a slice, which must lie in one object. This downloads whole pieces.

    Raises Corruption, and the errors of `StoreSet.get`.
    """
    objects = file_slice.objects
    assert objects is not None
    first, last = start - start % PIECE_SIZE, min(end + -end % PIECE_SIZE, file_slice.length)
    name = objects.name(ino, start // OBJECT_SIZE)
    data = memoryview(await stores.get(objects.store, name, first % OBJECT_SIZE, last - first))
    if len(data) != last - first or not is_range_intact(objects.checksums, file_slice.length, first, data):
        raise Corruption(
            "an object in the object store is corrupt: its length or checksum does not match",
            where=f"{stores.client(stores.table.resolve(objects.store)).where}/{name}",
            todo="Restore the object from a backup; `curve fs fsck` lists the affected files",
        )
    return data[start - first : end - first]


async def read_directly(stores: StoreSet, ino: int, file_slice: Slice, start: int, end: int) -> memoryview | None:
    """Do what `read_from_store` does, but read from the chunkservers, and only the blocks of 4 KiB that are needed.

    Returns None if that is not possible or fails, for whatever reason.
    """
    objects = file_slice.objects
    assert objects is not None
    if file_slice.length < MIN_DIRECT_LENGTH:
        return None
    store_id = stores.table.resolve(objects.store)
    reader = stores.direct_reader(store_id)
    if reader is None:
        return None
    if reader.is_paused:
        reader.record_failure()
        return None
    loop = asyncio.get_running_loop()
    started, block = loop.time(), start // OBJECT_SIZE
    name, base = objects.name(ino, block), block * OBJECT_SIZE
    if reader.needs_tickets(name):
        first = block - block % _OBJECTS_PER_REQUEST
        await reader.request_tickets(objects.names(ino, file_slice.length)[first : first + _OBJECTS_PER_REQUEST])
    low, high, piece_end = start - start % BLOCK_SIZE, end + -end % BLOCK_SIZE, end + -end % PIECE_SIZE
    # The chunkserver has no checksum for a part of a block, with which a slice's last piece may end.
    if piece_end > file_slice.length:
        high = piece_end = file_slice.length
    found = await reader.read(name, low - base, high - base, low % PIECE_SIZE, piece_end - high)
    if found is not None:
        data, offset = found.data, base + found.offset
        before, after = found.checksum_before, found.checksum_after
        if is_range_intact(objects.checksums, file_slice.length, offset, data, before, after):
            reader.record_success(len(data))
            stores.statistics[store_id].reads.record(loop.time() - started, len(data))
            return data[start - offset : end - offset]
        reader.drop_tickets(name)
    reader.record_failure()
    return None
