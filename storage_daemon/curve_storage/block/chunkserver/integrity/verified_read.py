"""Read chunk data and verify it against its checksums.

Data comes from the page cache if possible, from the disk in a thread otherwise, and from another replica if a block is
bad.

A *bad* block fails its checksum or is absent on this replica. Two further cases arise only after the disk was full. A
*missing* chunk has no local file, so its data comes from peers. *Deferred writes* are committed but still in memory, so
they are laid over whatever the file or the peers return. `deferred.overlay` does that. It takes the data and its bad
blocks, and returns the current data and those bad blocks that no deferred write has replaced.

`read_cached` and `read_into` are fast paths that never wait. They may decline any request, and the caller then uses
`read`, which handles every case. With `wait=False`, looking up a chunk raises BlockingIOError if its file is closed,
because opening it would wait for the disk.
"""

from array import array
from collections.abc import Sequence
from typing import Final

from crc32c import crc32c

from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk.checked_read import read_checked
from curve_storage.block.chunkserver.disk.chunk_file import ChunkFile
from curve_storage.block.chunkserver.integrity.repair import MAX_FETCH_BLOCKS, FetchRequest, Repairer
from curve_storage.consensus.api import Buffer
from curve_storage.errors import ChunkNotExist, Corruption, Unavailable
from curve_storage.units import BLOCK_SIZE

_MAX_ATTEMPTS: Final = 5


def read_cached(copyset: Copyset, chunk_id: int, offset: int, length: int) -> Buffer | None:
    """Return checksum-verified chunk data from the page cache, or None if the caller must use the slower `read`.

    Raises:
        ChunkNotExist: The chunk was never written.
        DiskFailed: The read failed.
    """
    if copyset.has_deferred_writes and chunk_id in copyset.deferred:
        # The chunk has writes that wait for disk space. If its file came from a Raft snapshot, the blocks that they
        # supersede still pass verification, so only `read` returns current data.
        return None
    try:
        chunk = copyset.chunks.get(chunk_id, wait=False)
    except BlockingIOError:
        return None
    if chunk is None:
        # A missing chunk has data on the peers. While any writes are deferred, absent files are left to `read` too.
        if chunk_id in copyset.chunks.missing_chunks or copyset.has_deferred_writes:
            return None
        raise ChunkNotExist("the chunk was never written", where=f"chunk {chunk_id}")
    data = chunk.read_cached(offset, length)
    if data is None or chunk.find_bad_blocks(offset, data):
        return None
    return data


def read_into(copyset: Copyset, chunk_id: int, offset: int, target: memoryview) -> bool:
    """Fill `target` with verified data without blocking, or return False if the caller must use `read`.

    A chunk that was never written reads as zeros. May raise DiskFailed.
    """
    if copyset.has_deferred_writes and chunk_id in copyset.deferred:
        return False
    chunks = copyset.chunks
    try:
        chunk = chunks.get(chunk_id, wait=False)
    except BlockingIOError:
        return False
    if chunk is None:
        if chunk_id in chunks.missing_chunks or copyset.has_deferred_writes:
            return False
        target[:] = bytes(len(target))
        return True
    return chunk.read_into(offset, target) and not chunk.find_bad_blocks(offset, target)


async def read(copyset: Copyset, chunk_id: int, offset: int, length: int, repairer: Repairer) -> Buffer:
    """Return verified data, waiting for the disk and repairing bad blocks from other replicas as necessary.

    Raises:
        ChunkNotExist: The chunk was never written.
        Corruption: No replica has a good copy of a block.
        Unavailable: The replicas that may have a good copy cannot be reached, or the file was closed too often.
        DiskFailed: The read failed.
    """
    was_interrupted = False
    for _ in range(_MAX_ATTEMPTS):
        await copyset.open_chunk(chunk_id)
        if copyset.has_deferred_writes and chunk_id in copyset.deferred:
            overlaid, bad = await _read_deferred(copyset, chunk_id, offset, length, repairer)
            if not bad:
                return overlaid
            await repairer.repair(copyset, chunk_id, bad)
            continue
        chunk = _open_or_create(copyset, chunk_id)
        if chunk is None:
            return await _read_from_peers(copyset, chunk_id, offset, length, repairer)
        data, bad = await read_checked(copyset.context.threads, chunk, offset, length)
        if data is None:
            was_interrupted = True
            continue
        if not bad:
            return data
        await repairer.repair(copyset, chunk_id, bad)
    if was_interrupted:
        raise Unavailable(
            "the read was interrupted: the chunk was closed while it was read", where=f"chunk {chunk_id}", todo="Retry"
        )
    raise Corruption(
        "the bytes still do not match their checksums after repair",
        where=f"chunk {chunk_id} offset {offset}",
        todo="Check the disk and the memory of this node",
    )


async def _read_deferred(
    copyset: Copyset, chunk_id: int, offset: int, length: int, repairer: Repairer
) -> tuple[Buffer, list[int]]:
    """Read a range of a chunk, including writes that still wait in memory for disk space.

    Return the data and the blocks that need repair. The chunk need not have a local file.
    """
    data: Buffer | None = None
    bad: list[int] = []
    changes = copyset.deferred.changes_of(chunk_id)
    while data is None:
        chunk = copyset.chunks.get(chunk_id)
        if chunk is not None:
            data, bad = await read_checked(copyset.context.threads, chunk, offset, length)
        elif chunk_id in copyset.chunks.missing_chunks:
            blocks = range(offset // BLOCK_SIZE, (offset + length) // BLOCK_SIZE)
            # Peers are asked only if the deferred writes do not cover the whole range.
            overlaid, unknown = copyset.deferred.overlay(chunk_id, offset, bytes(length), blocks)
            if not unknown:
                return overlaid, []
            # Apply the writes that were waiting when the read began: the peers may not have applied them, and this
            # replica may drop them during the fetch.
            data = await _read_from_peers(copyset, chunk_id, offset, length, repairer)
            return copyset.deferred.overlay(chunk_id, offset, data, (), changes)
        else:
            # The chunk was created by the deferred writes, so all its other blocks are zeros.
            data = bytes(length)
    return copyset.deferred.overlay(chunk_id, offset, data, bad)


async def ensure_durable(copyset: Copyset, request: FetchRequest) -> None:
    """Before serving a peer's fetch that asks for durable data, sync what the log could not restore of the chunk.

    The peer is about to drop its own copy. Repaired blocks are not in the Raft log, so a power failure would lose them
    here until a checkpoint has synced the file. The chunk stays in `unlogged` if it is repaired again meanwhile.

    Raises:
        StoreReadOnly, DiskFailed: The checkpoint failed.
    """
    chunks = copyset.chunks
    change = chunks.unlogged.get(request.chunk)
    if not request.durable or change is None:
        return
    if (chunk := chunks.get(request.chunk)) is not None:
        chunks.mark_dirty(chunk)
    await copyset.checkpoint()
    if chunks.unlogged.get(request.chunk) == change:
        del chunks.unlogged[request.chunk]


async def read_deferred_for_peer(copyset: Copyset, request: FetchRequest, where: str) -> tuple[bytes, Buffer]:
    """Return the checksums and data for a peer's fetch of a chunk whose latest writes still wait for disk space.

    Unwritten blocks have the checksum 0.

    Raises:
        Unavailable: The peer does not accept data that is not in a chunk file, or the chunk was closed during the read.
        Corruption: Some of the blocks are bad on this replica.
        DiskFailed: The read failed.
    """
    first = request.offset // BLOCK_SIZE
    count = request.length // BLOCK_SIZE
    # A peer that is about to drop its own copy does not accept data that this replica has only in memory.
    if not request.deferred:
        raise Unavailable("this replica has no space for the chunk's content yet", where=where, todo="Retry later")
    chunk = copyset.chunks.get(request.chunk)
    data: Buffer | None = bytes(request.length)
    # Without a file, the blocks outside the deferred writes are unknown if the chunk is missing, and zeros if it is
    # new.
    bad: Sequence[int] = range(first, first + count) if request.chunk in copyset.chunks.missing_chunks else ()
    if chunk is not None:
        data, bad = await read_checked(copyset.context.threads, chunk, request.offset, request.length)
    if data is None:
        raise Unavailable("the read was interrupted: the chunk was closed while it was read", where=where, todo="Retry")
    # Do not await from here on, so that the checksums match the data.
    data, unknown = copyset.deferred.overlay(request.chunk, request.offset, data, bad)
    if unknown:
        raise Corruption(
            f"cannot supply data for a repair: blocks {unknown[:8]} are bad on this replica too", where=where
        )
    return _checksums_with_deferred(copyset, chunk, request, data), data


def _checksums_with_deferred(copyset: Copyset, chunk: ChunkFile | None, request: FetchRequest, data: Buffer) -> bytes:
    """Return the checksum of each block of `data`: the one in the file, unless a deferred change outdates it."""
    first = request.offset // BLOCK_SIZE
    count = request.length // BLOCK_SIZE
    checksums = array("I", chunk.entries(first, count) if chunk is not None else bytes(4 * count))
    # The last change of each block decides. A change without data is a discard.
    is_written = {
        block: change.data is not None
        for change in copyset.deferred.changes_of(request.chunk)
        for block in change.blocks
    }
    for block in is_written.keys() & range(first, first + count):
        start = (block - first) * BLOCK_SIZE
        # The checksum 0 stands for an unwritten block, so a real checksum of 0 is sent as 1.
        checksums[block - first] = (crc32c(data[start : start + BLOCK_SIZE]) or 1) if is_written[block] else 0
    return checksums.tobytes()


def _open_or_create(copyset: Copyset, chunk_id: int) -> ChunkFile | None:
    """Return the chunk's local file, creating it if the chunk is missing. Return None if there is no space for that."""
    chunk = copyset.chunks.get(chunk_id)
    if chunk is not None:
        return chunk
    if chunk_id not in copyset.chunks.missing_chunks:
        raise ChunkNotExist("the chunk was never written", where=f"chunk {chunk_id}")
    # All blocks of the new file are bad, so the caller fetches those that it needs by repairing them.
    return copyset.chunks.get(chunk_id) if copyset.chunks.materialize(chunk_id) else None


async def _read_from_peers(copyset: Copyset, chunk_id: int, offset: int, length: int, repairer: Repairer) -> Buffer:
    parts = bytearray()
    first = offset // BLOCK_SIZE
    count = length // BLOCK_SIZE
    for block in range(first, first + count, MAX_FETCH_BLOCKS):
        window = min(MAX_FETCH_BLOCKS, first + count - block)
        try:
            _, data = await repairer.fetch(copyset, chunk_id, block, window)
            parts += data
            continue
        except Corruption:
            pass
        # No single replica has the whole range intact, so fetch each block from any replica that has it.
        for single_block in range(block, block + window):
            _, data = await repairer.fetch(copyset, chunk_id, single_block, 1)
            parts += data
    if not copyset.chunks.exists(chunk_id):
        raise Unavailable("the chunk was deleted while it was read", where=f"chunk {chunk_id}", todo="Retry")
    return parts
