"""Encode and combine extents, which are runs of consecutive blocks."""

import struct
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from typing import Final

Extent = tuple[int, int]
"""The address of the first block, and the number of blocks."""

_EXTENT: Final = struct.Struct("<QI")
ENCODED_SIZE: Final = _EXTENT.size


def end_of(extent: Extent) -> int:
    """Return the address of the block that follows an extent."""
    start, count = extent
    return start + count


def encode(extents: list[Extent]) -> bytes:
    return b"".join(_EXTENT.pack(*extent) for extent in extents)


def decode(data: bytes) -> list[Extent]:
    return list(_EXTENT.iter_unpack(data))


def merge(extents: Iterable[Extent]) -> list[Extent]:
    """Return the sorted, disjoint extents that cover the same blocks as `extents`, which may overlap."""
    merged: list[Extent] = []
    for start, count in sorted(extents):
        if merged and start <= end_of(merged[-1]):
            first, length = merged[-1]
            merged[-1] = first, max(length, start + count - first)
        else:
            merged.append((start, count))
    return merged


def subtract(free: Iterable[Extent], excluded: list[Extent]) -> Iterator[Extent]:
    """Yield the parts of `free`, in order, that are not in `excluded`, which must be a result of `merge`."""
    for start, count in free:
        end = start + count
        # Skip the excluded extents that end before this one starts.
        index = bisect_right(excluded, start, key=end_of)
        while index < len(excluded):
            excluded_start, excluded_count = excluded[index]
            if excluded_start >= end:
                break
            if excluded_start > start:
                yield start, excluded_start - start
            start = excluded_start + excluded_count
            index += 1
        if start < end:
            yield start, end - start


def slice_extents(extents: Iterable[Extent], skip: int, count: int) -> list[Extent]:
    """Return the part of a list of extents that skips its first `skip` blocks and is at most `count` blocks long."""
    found: list[Extent] = []
    for start, length in extents:
        if (taken := min(length - skip, count)) > 0:
            found.append((start + skip, taken))
            count -= taken
        if not count:
            break
        skip = max(0, skip - length)
    return found


def whole_chunks(free: Extent, freed: Extent, chunk: int) -> list[Extent]:
    """Return the chunks that have become entirely free, and can be discarded, now that `freed` has been freed.

    `free` is the free extent that contains `freed`, and `chunk` is the size of a chunk in blocks.
    """
    free_start, _ = free
    freed_start, _ = freed
    # A chunk must lie completely within `free`, and must overlap `freed`. The others were discarded earlier.
    first = max(_divide_up(free_start, chunk), freed_start // chunk)
    end = min(end_of(free) // chunk, _divide_up(end_of(freed), chunk))
    return [(number * chunk, chunk) for number in range(first, end)]


def _divide_up(blocks: int, chunk: int) -> int:
    return (blocks + chunk - 1) // chunk
