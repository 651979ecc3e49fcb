"""Maintain the ranges of a file that fallocate(2) has preallocated.

A preallocated range is charged to the quotas in advance, but has no slices until it is written. The inode lists the
ranges in `preallocated`, sorted and separate. It also counts the bytes of slices within them, in
`stored_in_preallocated`, so that those are not charged twice. A change of the ranges must therefore read the slices
that it affects. They are stored by *chunk*, which is 64 MiB of the file.

The callers update the quotas.
"""

from __future__ import annotations

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import slices
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.protocol.model import (
    CHUNK_SIZE,
    MAX_INT64,
    MAX_PREALLOCATED_RANGES,
    Inode,
    is_valid_preallocation,
    overlap,
)
from curve_storage.units import BLOCK_SIZE


def add(partition: Partition, inode: Inode, start: int, end: int) -> bool:
    """Preallocate all blocks that a range touches. Return False if it has too many slices to finish in one command."""
    start = _round_down(start)
    end = _round_up(end)
    ranges = inode.preallocated
    # Skip the part that is already preallocated, for example by the previous command.
    for low, high in ranges:
        if low <= start < high:
            start = high
    if start >= end:
        return True
    if len(ranges) >= MAX_PREALLOCATED_RANGES - 1:
        # The file may have no further range, so preallocate more than was requested: extend the preceding range or, if
        # there is none, start at 0. The limit always leaves room for a range that starts there.
        start = max([0] + [high for _, high in ranges if high <= start])
    stop = _end_of_step(partition, inode, start, end)
    # Merge the new range with all that overlap or touch it.
    joined = [(start, stop)] + [(low, high) for low, high in ranges if low <= stop and start <= high]
    others = [(low, high) for low, high in ranges if high < start or stop < low]
    merged = min([low for low, _ in joined]), max([high for _, high in joined])
    _set_preallocated(partition, inode, [*others, merged], start, stop)
    return stop == end


def _end_of_step(partition: Partition, inode: Inode, start: int, end: int) -> int:
    """Return how far one command may preallocate: up to `end`, or through the chunk that reaches the slice limit."""
    found = _scan_range(partition, inode, start, end, slices.MAX_SLICES_PER_STEP)
    if len(found) < slices.MAX_SLICES_PER_STEP:
        return end
    last_key, _ = found[-1]
    return min(end, slices.chunk_end(keys.chunk_of(last_key)))


def remove_from(partition: Partition, inode: Inode, start: int) -> None:
    """End the preallocation of all whole blocks from an offset onwards."""
    _remove_blocks(partition, inode, _round_up(start), MAX_INT64)


def remove(partition: Partition, inode: Inode, start: int, end: int) -> None:
    """End the preallocation of the whole blocks within a range, unless the file would have too many ranges."""
    _remove_blocks(partition, inode, _round_up(start), _round_down(end))


def _remove_blocks(partition: Partition, inode: Inode, start: int, end: int) -> None:
    if start >= end or not overlap(inode.preallocated, start, end):
        return
    ranges = [(low, min(high, start)) for low, high in inode.preallocated if low < start]
    ranges += [(max(low, end), high) for low, high in inode.preallocated if end < high]
    if is_valid_preallocation(tuple(ranges)):
        _set_preallocated(partition, inode, ranges, start, end)


def _round_down(offset: int) -> int:
    return offset - offset % BLOCK_SIZE


def _round_up(offset: int) -> int:
    """Round up to a whole block. Preallocation covers whole blocks, because a mapping is written back in pages."""
    return min(offset + -offset % BLOCK_SIZE, MAX_INT64)


def _set_preallocated(partition: Partition, inode: Inode, ranges: list[tuple[int, int]], start: int, end: int) -> None:
    """Set a file's preallocated byte ranges, and update the count of the bytes that are stored in them.

    The old and the new ranges may differ only between the offsets `start` and `end`.
    """
    old, new = inode.preallocated, tuple(sorted(ranges))
    for key, value in _scan_range(partition, inode, start, end, MAX_INT64):
        each = slices.decode_slice(value)
        # The scan also returns the slices that this command has removed.
        if not each.is_hole and partition.get(key) is not None:
            inode.stored_in_preallocated += overlap(new, each.offset, each.end) - overlap(old, each.offset, each.end)
    inode.preallocated = new


def _scan_range(partition: Partition, inode: Inode, start: int, end: int, limit: int) -> list[tuple[bytes, bytes]]:
    """Return the stored slices of all chunks that a range touches."""
    if not inode.last_slice_seq:
        return []
    first = start // CHUNK_SIZE
    after = (end - 1) // CHUNK_SIZE + 1
    return partition.scan(keys.key(keys.SLICE, inode.ino, first), keys.key(keys.SLICE, inode.ino, after), limit)
