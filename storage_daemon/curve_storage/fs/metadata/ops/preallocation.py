"""Maintain the ranges of a file that fallocate(2) has preallocated.

A preallocated range is charged to the quotas in advance, but has no slices until it is written. The inode lists the
ranges in `preallocated`, sorted and separate. It also counts the bytes of slices within them, in
`stored_in_preallocated`, so that those are not charged twice. A change of the ranges must therefore read the slices
that it affects. They are stored by *chunk*, which is 64 MiB of the file.

The callers update the quotas.
"""

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import slices
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.protocol.model import (
    CHUNK_SIZE,
    MAX_INT64,
    MAX_PREALLOCATED_RANGES,
    Inode,
    Ranges,
    is_valid_preallocation,
    overlap,
)
from curve_storage.units import BLOCK_SIZE


def add(partition: Partition, inode: Inode, start: int, end: int) -> bool:
    """Preallocate all blocks that a range touches. Return False if it has too many slices to finish in one command."""
    start = _round_down(start)
    end = _round_up(end)
    ranges = inode.preallocated
    start = _skip_preallocated(ranges, start)
    if start >= end:
        return True
    start = _avoid_new_range_if_full(ranges, start)
    stop = _end_of_step(partition, inode, start, end)
    _set_preallocated(partition, inode, _merge(ranges, start, stop), start, stop)
    return stop == end


def _skip_preallocated(ranges: Ranges, start: int) -> int:
    """Return the first offset from `start` on that is not preallocated, so that a repeated command makes progress."""
    for low, high in ranges:
        if low <= start < high:
            start = high
    return start


def _avoid_new_range_if_full(ranges: Ranges, start: int) -> int:
    """Return where to begin preallocating. A file that has run out of ranges gets more than was requested.

    It extends the range before `start`. If there is none, it begins a range at offset 0, for which the last of the
    MAX_PREALLOCATED_RANGES places is reserved. For example, if the first ranges of such a file are blocks 10-20 and
    50-60, a request for 30-40 begins at 20, and one for 4-6 begins at 0.
    """
    unreserved_places = MAX_PREALLOCATED_RANGES - 1
    if len(ranges) < unreserved_places:
        return start
    return max([0] + [high for _, high in ranges if high <= start])


def _merge(ranges: Ranges, start: int, end: int) -> list[tuple[int, int]]:
    """Return the ranges with a new one, which absorbs all that overlap or touch it."""
    joined = [(start, end)] + [(low, high) for low, high in ranges if low <= end and start <= high]
    others = [(low, high) for low, high in ranges if high < start or end < low]
    return [*others, (min([low for low, _ in joined]), max([high for _, high in joined]))]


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
    """Round up to a whole block. Preallocation covers whole blocks, because a mapping is written back in pages.

    Some nodes have larger pages, but all replicas must compute the same ranges, so this cannot use the page size.
    """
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
