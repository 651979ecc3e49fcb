"""Encode a set of a chunk's block numbers as a bitmap.

A bitmap takes 512 bytes, while a Python set takes up to 250 KB. A chunkserver can have many such sets, and every
checkpoint writes them to disk. A *mask* is the same bitmap as an integer, in which bit `b` stands for block `b`.
"""

from collections.abc import Iterable, Set
from typing import Final

from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE

_BLOCKS: Final = CHUNK_SIZE // BLOCK_SIZE
ALL_BLOCKS: Final = (1 << _BLOCKS) - 1
_ALL: Final = frozenset(range(_BLOCKS))


def pack(blocks: Set[int]) -> bytes:
    """Encode a set of a chunk's block numbers as a bitmap, in which block `b` is bit `b & 7` of byte `b >> 3`."""
    # Start from all zeros or all ones, whichever leaves fewer bits to flip.
    is_sparse = 2 * len(blocks) <= _BLOCKS
    bitmap = bytearray(_BLOCKS // 8) if is_sparse else bytearray(b"\xff" * (_BLOCKS // 8))
    for block in blocks if is_sparse else _ALL - blocks:
        bitmap[block >> 3] ^= 1 << (block & 7)
    return bytes(bitmap)


def unpack(bitmap: bytes) -> set[int]:
    return {block for block in range(8 * len(bitmap)) if bitmap[block >> 3] >> (block & 7) & 1}


def block_runs(blocks: Iterable[int], max_blocks: int) -> list[tuple[int, int]]:
    """Group block numbers into (first block, count) runs of at most `max_blocks`."""
    result: list[tuple[int, int]] = []
    for block in sorted(set(blocks)):
        if result:
            first, count = result[-1]
            if first + count == block and count < max_blocks:
                result[-1] = (first, count + 1)
                continue
        result.append((block, 1))
    return result


def mask_of(offset: int, length: int) -> int:
    """Return an integer (a mask) with one bit set for each block of a block-aligned byte range in a chunk."""
    return ((1 << (length // BLOCK_SIZE)) - 1) << (offset // BLOCK_SIZE)


def extents(mask: int) -> list[tuple[int, int]]:
    """Return the (offset, length) in bytes of each run of blocks in a mask, in ascending order."""
    found = []
    first = 0
    while mask:
        # Skip the clear bits at the low end. `mask & -mask` is the lowest set bit.
        skipped = (mask & -mask).bit_length() - 1
        mask >>= skipped
        # Count the set bits that follow. `~mask & (mask + 1)` is the lowest clear bit.
        count = (~mask & (mask + 1)).bit_length() - 1
        mask >>= count
        found.append(((first + skipped) * BLOCK_SIZE, count * BLOCK_SIZE))
        first += skipped + count
    return found


def lowest(mask: int, count: int) -> int:
    """Return a block mask with only the lowest `count` set bits of `mask`."""
    rest = mask
    for _ in range(count):
        rest &= rest - 1  # This clears the lowest set bit.
    return mask ^ rest


def to_bitmap(mask: int) -> bytes:
    """Convert an integer mask of a chunk's blocks to a little-endian bitmap, or to no bytes if no bit is set."""
    return mask.to_bytes(_BLOCKS // 8, "little") if mask else b""


def to_mask(bitmap: bytes) -> int:
    return int.from_bytes(bitmap, "little")
