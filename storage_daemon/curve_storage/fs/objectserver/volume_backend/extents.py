"""Runs of blocks, and what is computed from lists of them."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from typing import Final

Extent = tuple[int, int]
"""The first block, and how many."""

_EXTENT: Final = struct.Struct("<QI")
ENCODED_SIZE: Final = _EXTENT.size


def encode(extents: list[Extent]) -> bytes:
    return b"".join(_EXTENT.pack(*extent) for extent in extents)


def decode(data: bytes) -> list[Extent]:
    return list(_EXTENT.iter_unpack(data))


def without(free: Iterable[Extent], held: list[Extent]) -> Iterator[Extent]:
    """The parts of `free` outside of `held`. Both are sorted; those in `held` may overlap."""
    at = 0
    for start, count in free:
        end = start + count
        while at < len(held) and held[at][0] < end:
            first, last = held[at][0], held[at][0] + held[at][1]
            if first > start:
                yield start, first - start
            start = max(start, last)
            if last >= end:
                break  # it may reach into the next one, too
            at += 1
        if start < end:
            yield start, end - start


def window(extents: Iterable[Extent], skip: int, count: int) -> list[Extent]:
    """`count` of their blocks after the first `skip`; fewer where they end before."""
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
    """The aligned runs of `chunk` blocks that lie within `free` and that `freed` touches."""
    first = max(-(-free[0] // chunk), freed[0] // chunk)
    end = min((free[0] + free[1]) // chunk, -(-(freed[0] + freed[1]) // chunk))
    return [(number * chunk, chunk) for number in range(first, end)]
