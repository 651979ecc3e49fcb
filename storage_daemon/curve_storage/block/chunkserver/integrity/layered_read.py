"""Read a view of a chunk from the files that hold its blocks, verifying every block.

A chunk with snapshots is stored in several files, its *layers*. A *view* is a snapshot's number, or PRESENT for the
current contents. A *mask* is a set of blocks as an integer, and the *places* of a read are the (file, mask) pairs that
say which blocks come from which file. See `copyset.layer_stack`. Blocks move between files in the background, when the
layers of a deleted snapshot are merged.

A read that waits therefore locates its blocks before and after reading, and starts again if the places differ.

That alone misses one case. A repair *fetches* a bad block from a peer, which may have applied more of the Raft log:

1. This replica locates the block in file A, and finds it bad.
2. The peer has already moved the block to file B, so what it returns from A may be other data.
3. This replica has not applied the move yet, so it would locate the block in A again and accept that data.

So after a fetch, the read first waits for a *read barrier*, until this replica has applied all that is committed. It
then finds the block in B, and starts again. A fetch also repairs the local file, so this applies to other reads too:
`copyset.fetches` counts all fetches, and `confirmed_fetches` those that a barrier has followed.
"""

from collections.abc import Awaitable, Callable
from typing import Final

from curve_storage.aio.tasks import gather_all
from curve_storage.block.chunkserver.copyset.layer_stack import PRESENT, is_layer
from curve_storage.block.chunkserver.copyset.replicated_state import fenced_error
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.copyset.volume_cuts import snapshot_gone_error
from curve_storage.block.chunkserver.disk.block_bitmap import ALL_BLOCKS, extents, mask_of
from curve_storage.block.chunkserver.integrity.repair import Repairer
from curve_storage.block.chunkserver.integrity.verified_read import read, read_into
from curve_storage.errors import Aborted, ChunkNotExist
from curve_storage.units import BLOCK_SIZE

_MAX_ATTEMPTS: Final = 8


def locate(copyset: Copyset, chunk: int, volume: int, view: int, blocks: int) -> list[tuple[int, int]]:
    """Return the (file, mask) pairs that hold a chunk's blocks as of the snapshot `view`, or now for PRESENT.

    Raise SnapshotGone if the snapshot was deleted, or Fenced if the volume was.
    """
    if not copyset.layers.has_view(volume, view):
        raise fenced_error(volume, 0) if view == PRESENT else snapshot_gone_error(volume, view)
    return copyset.layers.locate(chunk, volume, view, blocks)


def read_view_into(copyset: Copyset, chunk: int, volume: int, view: int, offset: int, target: memoryview) -> bool:
    """Read a range of a chunk, as of the snapshot `view` or PRESENT, into `target` without blocking.

    Return False if that is not possible, in which case the caller must use `read_view`. May raise DiskFailed and the
    errors of `locate`.
    """
    # A repair may have fetched blocks that are newer than the layer table. Only `read_view` can wait for that.
    if copyset.fetches != copyset.confirmed_fetches:
        return False
    # `zeros` ends up with the blocks that no file holds.
    zeros = blocks = mask_of(offset, len(target))
    for file, mask in locate(copyset, chunk, volume, view, blocks):
        if mask == blocks:
            return read_into(copyset, file, offset, target)
        zeros ^= mask
        for start, length in extents(mask):
            if not read_into(copyset, file, start, target[start - offset : start - offset + length]):
                return False
    for start, length in extents(zeros):
        target[start - offset : start - offset + length] = bytes(length)
    return True


async def read_view(
    copyset: Copyset,
    chunk: int,
    volume: int,
    view: int,
    blocks: int,
    repairer: Repairer,
    barrier: Callable[[int], Awaitable[None]],
) -> bytearray:
    """Read blocks of a chunk as of the snapshot `view` or PRESENT, waiting for the disk and repairing bad blocks.

    Blocks can move to another file during the read, so the result counts only if they are still in the same place
    afterwards. A repair can even fetch data from a peer that has applied a move which this replica has not. After any
    fetch, the comparison therefore waits for `barrier`, the group's read barrier.

    Raises:
        Aborted: The blocks kept moving.
        CurveError: The errors of `locate`, `verified_read.read` and `barrier`.
    """
    for _ in range(_MAX_ATTEMPTS):
        places = locate(copyset, chunk, volume, view, blocks)
        data = await read_places(copyset, places, blocks, repairer)
        if (fetches := copyset.fetches) != copyset.confirmed_fetches:
            await barrier(copyset.group)
            copyset.confirmed_fetches = max(copyset.confirmed_fetches, fetches)
        if locate(copyset, chunk, volume, view, blocks) == places:
            return data
    raise Aborted("the blocks kept moving between layers while they were read", where=f"chunk {chunk}", todo="Retry")


async def read_places(copyset: Copyset, places: list[tuple[int, int]], blocks: int, repairer: Repairer) -> bytearray:
    """Read a chunk's `blocks` from the files that hold them, and return them concatenated in order.

    `places` has a (file, mask) pair for each of those files. Blocks that are in none of them read as zeros.
    """
    data = bytearray(blocks.bit_count() * BLOCK_SIZE)
    slow: list[tuple[int, int, memoryview]] = []
    for file, mask in places:
        for offset, length in extents(mask):
            # The result has only the requested blocks, so count those that precede this extent.
            start = (blocks & mask_of(0, offset)).bit_count() * BLOCK_SIZE
            target = memoryview(data)[start : start + length]
            if not read_into(copyset, file, offset, target):
                slow.append((file, offset, target))
    await gather_all([_fill(copyset, file, offset, target, repairer) for file, offset, target in slow])
    return data


async def _fill(copyset: Copyset, file: int, offset: int, target: memoryview, repairer: Repairer) -> None:
    try:
        target[:] = await read(copyset, file, offset, len(target), repairer)
    except ChunkNotExist:
        # A chunk that was never written has no file, and reads as zeros. If the file is gone because its blocks have
        # moved, `read_view` finds other places afterwards and discards these zeros.
        target[:] = bytes(len(target))


async def prefetch_bases(copyset: Copyset, places: list[tuple[int, int]]) -> None:
    """Read the headers of the ordinary chunk files in `places` into the page cache, so that opening them is quick.

    Call this before `allocated_blocks`, which would otherwise wait for the disk on the event loop.
    """
    for file, _ in places:
        if not is_layer(file):
            await copyset.open_chunk(file)


def allocated_blocks(copyset: Copyset, places: list[tuple[int, int]]) -> int:
    """Return the mask of the blocks in these (file, mask) pairs that have been written, or may have been.

    A block counts as written if this replica does not know its state.
    """
    blocks = 0
    for file, mask in places:
        # The places name a layer file only for blocks with data, but an ordinary file also for unwritten ones.
        blocks |= mask if is_layer(file) else mask & _written_blocks(copyset, file)
    return blocks


def _written_blocks(copyset: Copyset, chunk: int) -> int:
    # The chunk exists, but this disk lacks its file, so any block may have been written.
    if chunk in copyset.chunks.missing_chunks:
        return ALL_BLOCKS
    file = copyset.chunks.get(chunk)
    blocks = file.written_mask if file is not None else 0
    # A block that is still only in a backup may have data.
    blocks |= copyset.allocations.unrestored.get(chunk, 0)
    # Deferred writes are committed, but are not in the file yet because the disk is full.
    for change in copyset.deferred.changes_of(chunk):
        blocks |= mask_of(change.offset, change.length)
    return blocks
