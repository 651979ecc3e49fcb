"""Fetch a range of a slice from the object store or the chunkservers, and verify or decrypt it.

A *slice* is one written range of a file. Its data is stored in consecutive objects of up to OBJECT_SIZE bytes. `start`
and `end` count from the beginning of the slice. An encrypted slice has a cipher of its own, and
`cipher` is None for a plain slice. A *direct* read is only a shortcut: if it fails, the caller reads from the store.
A slice names the store to which it was written. If that was drained, `table.resolve` finds the one that has its data.

Data can be verified only in whole units: a plain slice has a checksum for each piece of PIECE_SIZE bytes, and an
encrypted one has an authentication tag for each ENCRYPTION_UNIT. Reads are therefore widened, and trimmed afterwards. A
direct read needs *tickets*, which are permissions that the object server signs (see `objectstore.direct_reader`).
"""

import asyncio
from typing import Final

from curve_storage.errors import Corruption
from curve_storage.fs.client.cipher import MessageCipher, enclosing_units
from curve_storage.fs.client.stores import StoreSet
from curve_storage.fs.protocol.checksums import is_range_intact
from curve_storage.fs.protocol.model import OBJECT_SIZE, PIECE_SIZE, Slice, encrypted_size
from curve_storage.objectstore.direct_reader import DirectReader
from curve_storage.units import BLOCK_SIZE, MiB

MIN_DIRECT_LENGTH = MiB
"""The length in bytes from which a slice is read directly. A shorter one is not worth a request for tickets."""
_OBJECTS_PER_REQUEST: Final = 4
"""The number of adjacent objects of a slice whose tickets are requested together."""
_MIN_IN_PLACE_BYTES: Final = MiB
"""Encrypted data of at least this size is decrypted in the buffer in which it was received."""
_Result = tuple[memoryview, int]
"""The requested bytes, and the number of bytes that were transferred for them."""


async def read_from_store(stores: StoreSet, ino: int, file_slice: Slice, start: int, end: int) -> memoryview:
    """Download and verify the bytes between two offsets of a slice, which must lie in one object.

    The download is widened to the boundaries of the checksums or authentication tags. Raises Corruption, and the errors
    of `StoreSet.get` and `StoreSet.cipher_of`.
    """
    objects = file_slice.objects
    assert objects is not None
    name = objects.name(ino, start // OBJECT_SIZE)
    cipher = stores.cipher_of(file_slice)
    data: memoryview | None
    if cipher is None:
        first, last = start - start % PIECE_SIZE, min(end + -end % PIECE_SIZE, file_slice.length)
        data = memoryview(await stores.get(objects.store, name, first % OBJECT_SIZE, last - first))
        if len(data) != last - first or not is_range_intact(objects.checksums, file_slice.length, first, data):
            data = None
    else:
        first, last = enclosing_units(start, end, file_slice.length)
        units = await stores.get(objects.store, name, encrypted_size(first % OBJECT_SIZE), encrypted_size(last - first))
        data = cipher.decrypt(units, first, last - first)
    if data is None:
        cause = "its length or checksum does not match" if cipher is None else "it fails authentication"
        raise Corruption(
            f"an object in the object store is corrupt: {cause}",
            where=f"{stores.client(stores.table.resolve(objects.store)).where}/{name}",
            todo="Restore the object from a backup; `curve fs fsck --data` lists the affected files",
        )
    return data[start - first : end - first]


async def read_directly(stores: StoreSet, ino: int, file_slice: Slice, start: int, end: int) -> memoryview | None:
    """Read and verify a range of a slice directly from the chunkservers, bypassing the object server.

    The range must lie in one object, and only the blocks of 4 KiB that are needed are read. Returns None if that is not
    possible or fails. Raises only as `StoreSet.cipher_of`.
    """
    objects = file_slice.objects
    assert objects is not None
    if file_slice.length < MIN_DIRECT_LENGTH:
        return None
    store_id = stores.table.resolve(objects.store)
    reader = stores.direct_reader(store_id)
    if reader is None:
        return None
    # Direct reads are paused after repeated failures. The call only counts this read as a fallback.
    if reader.is_paused:
        reader.record_failure()
        return None
    loop = asyncio.get_running_loop()
    started = loop.time()
    object_index = start // OBJECT_SIZE
    name = objects.name(ino, object_index)
    cipher = stores.cipher_of(file_slice)
    if reader.needs_tickets(name):
        first = object_index - object_index % _OBJECTS_PER_REQUEST
        await reader.request_tickets(objects.names(ino, file_slice.length)[first : first + _OBJECTS_PER_REQUEST])
    if cipher is None:
        found = await _read_plain(reader, name, file_slice, start, end)
    else:
        found = await _read_encrypted(reader, name, file_slice, start, end, cipher)
    if found is None:
        reader.record_failure()
        return None
    data, transferred = found
    reader.record_success(transferred)
    stores.statistics[store_id].reads.record(loop.time() - started, transferred)
    return data


async def _read_plain(reader: DirectReader, name: str, file_slice: Slice, start: int, end: int) -> _Result | None:
    """Read a range of an unencrypted slice directly. Return None if that fails or the data does not verify.

    Only the blocks of 4 KiB around the range are needed. For the rest of the first and the last piece, the chunkserver
    can send just a checksum, which is enough to verify the whole piece.
    """
    assert file_slice.objects is not None
    object_start = start - start % OBJECT_SIZE
    low = start - start % BLOCK_SIZE
    high = end + -end % BLOCK_SIZE
    piece_end = end + -end % PIECE_SIZE
    # The chunkserver has no checksum for a part of a block, with which a slice's last piece may end.
    if piece_end > file_slice.length:
        high = piece_end = file_slice.length
    # `before` and `after` are the lengths of the rest of the first and of the last piece. For example, a read from 70
    # to 75 KiB transfers 68 to 76 KiB, with checksums for the 4 KiB before and the 52 KiB after that.
    found = await reader.read(
        name, low - object_start, high - object_start, before=low % PIECE_SIZE, after=piece_end - high
    )
    if found is not None:
        data = found.data
        offset = object_start + found.offset
        before, after = found.checksum_before, found.checksum_after
        if is_range_intact(file_slice.objects.checksums, file_slice.length, offset, data, before, after):
            return data[start - offset : end - offset], len(data)
        # The tickets have led to wrong data, so do not use them for the next read.
        reader.drop_tickets(name)
    return None


async def _read_encrypted(
    reader: DirectReader, name: str, file_slice: Slice, start: int, end: int, cipher: MessageCipher
) -> _Result | None:
    """Read a range of an encrypted slice directly. Return None if that fails or the data is not authentic."""
    first, last = enclosing_units(start, end, file_slice.length)
    # `first` and `last` are offsets in the slice's plaintext. `low` and `high` are those in the stored object.
    low = encrypted_size(first % OBJECT_SIZE)
    high = low + encrypted_size(last - first)
    blocks_end = min(high + -high % BLOCK_SIZE, file_slice.object_size(start // OBJECT_SIZE))
    found = await reader.read(name, low - low % BLOCK_SIZE, blocks_end, before=0, after=0)
    if found is not None:
        units = found.data[low - found.offset : high - found.offset]
        if len(units) >= _MIN_IN_PLACE_BYTES and not units.readonly:
            data = cipher.decrypt_in_place(units, first, last - first)
        else:
            data = cipher.decrypt(units, first, last - first)
        if data is not None:
            return data[start - first : end - first], len(found.data)
        reader.drop_tickets(name)
    return None
