"""Make a range of a file read as zeros, for a truncation or to punch a hole.

A file is divided into *chunks* of 64 MiB, each with a list of slices in which newer ones cover older ones. Slices that
lie within the range are removed. Those that reach beyond it stay, and the range is covered with a *hole*, which is a
slice without data.

A command blocks all others of its partition, so it removes only a limited number of slices. It works from the end of
the range towards the start, and the client repeats the command until nothing remains. Each such *step* leaves a valid
file.
"""

from typing import Final

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import slices
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.protocol.model import (
    CHUNK_SIZE,
    MAX_INT64,
    Inode,
    Slice,
)

MAX_SLICES_PER_CHUNK_STEP: Final = 8192
"""The most slices that one command removes from one chunk. A log file can have one slice per line."""


def zero(partition: Partition, inode: Inode, start: int, end: int) -> bool:
    """Zero the bytes from `start` to `end`. Return False if another step is needed."""
    return _zero_backwards(partition, inode, start, end) is None


def truncate(partition: Partition, inode: Inode, size: int) -> None:
    """Shrink a file to `size`, or as far towards that as one step gets."""
    remaining_end = _zero_backwards(partition, inode, size, MAX_INT64)
    inode.size = size if remaining_end is None else min(inode.size, remaining_end)


def _zero_backwards(partition: Partition, inode: Inode, start: int, end: int) -> int | None:
    """Run one step. Return None if the whole range is done, and otherwise the end of the part that remains."""
    if start >= end or not inode.last_slice_seq:
        return None
    # This counter tells clients that their cached slices are no longer valid.
    inode.truncations += 1
    first_chunk = start // CHUNK_SIZE
    lowest_done_chunk = (end - 1) // CHUNK_SIZE + 1
    removed = 0
    while (chunk := _last_chunk_with_slices(partition, inode, first_chunk, lowest_done_chunk)) is not None:
        if removed >= slices.MAX_SLICES_PER_STEP:
            return lowest_done_chunk * CHUNK_SIZE
        chunk_start = chunk * CHUNK_SIZE
        covers_chunk = start <= chunk_start and slices.chunk_end(chunk) <= end
        if covers_chunk and _thin_out_if_crowded(partition, inode, chunk):
            # The chunk reads as zeros now, but still has slices. Leave its first byte, so that the next step returns.
            return chunk_start + 1
        removed += _zero_in_chunk(partition, inode, chunk, max(start, chunk_start), min(end, chunk_start + CHUNK_SIZE))
        lowest_done_chunk = chunk
    return None


def _last_chunk_with_slices(partition: Partition, inode: Inode, first: int, before: int) -> int | None:
    """Return the highest chunk number in `range(first, before)` that has any slices, or None."""
    start = keys.key(keys.SLICE, inode.ino, first)
    for key, _ in partition.scan(start, keys.key(keys.SLICE, inode.ino, before), 1, backwards=True):
        return keys.chunk_of(key)
    return None


def _thin_out_if_crowded(partition: Partition, inode: Inode, chunk: int) -> bool:
    """Zero a whole chunk that has too many slices to remove in one command, and return whether it had that many.

    The oldest slices are removed, and the rest are hidden behind a new hole until a later command removes them.
    """
    found = partition.scan_prefix(keys.key(keys.SLICE, inode.ino, chunk), MAX_SLICES_PER_CHUNK_STEP)
    if len(found) < MAX_SLICES_PER_CHUNK_STEP:
        return False
    for key, value in found:
        slices.remove_slice(partition, inode, key, slices.decode_slice(value))
    slices.put_slice(partition, inode, Slice(chunk * CHUNK_SIZE, slices.chunk_end(chunk) - chunk * CHUNK_SIZE))
    return True


def _zero_in_chunk(partition: Partition, inode: Inode, chunk: int, start: int, end: int) -> int:
    """Zero a range within one chunk, and return the number of slices removed.

    Slices older than the newest MAX_SLICES_PER_CHUNK_STEP are only covered by a hole.
    """
    found = partition.scan_prefix(keys.key(keys.SLICE, inode.ino, chunk), MAX_SLICES_PER_CHUNK_STEP, backwards=True)
    removed = 0
    needs_hole = len(found) == MAX_SLICES_PER_CHUNK_STEP
    for key, value in found:
        file_slice = slices.decode_slice(value)
        if start <= file_slice.offset and file_slice.end <= end:
            slices.remove_slice(partition, inode, key, file_slice)
            removed += 1
        elif file_slice.offset < end and start < file_slice.end and not file_slice.is_hole:
            needs_hole = True
    if needs_hole:
        slices.put_slice(partition, inode, Slice(start, end - start))
    elif 0 < removed < len(found):
        # The remaining slices may need compaction. `put_slice` records that by itself.
        slices.mark_chunk_changed(partition, inode, chunk)
    return removed
