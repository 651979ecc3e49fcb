"""Encode and combine extents, which are runs of consecutive blocks."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from typing import Final

Extent = tuple[int, int]
"""The address of the first block, and the number of blocks."""

_EXTENT: Final = struct.Struct("<QI")
ENCODED_SIZE: Final = _EXTENT.size


def encode(extents: list[Extent]) -> bytes:
    return b"".join(_EXTENT.pack(*extent) for extent in extents)


def decode(data: bytes) -> list[Extent]:
    return list(_EXTENT.iter_unpack(data))


def subtract(free: Iterable[Extent], held: list[Extent]) -> Iterator[Extent]:
    """Yield the parts of `free` that are not in `held`. Both must be sorted; extents in `held` may overlap."""
    at = 0
    for start, count in free:
        end = start + count
        while at < len(held) and held[at][0] < end:
            first, last = held[at][0], held[at][0] + held[at][1]
            if first > start:
                yield start, first - start
            start = max(start, last)
            if last >= end:
                # This held extent may also overlap the next free extent, so keep it.
                break
            at += 1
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
    first = max(-(-free[0] // chunk), freed[0] // chunk)
    end = min((free[0] + free[1]) // chunk, -(-(freed[0] + freed[1]) // chunk))
    return [(number * chunk, chunk) for number in range(first, end)]
