"""Encode a set of a chunk's block numbers as a bitmap.

A bitmap takes 512 bytes, while a Python set takes up to 250 KB. A disk that is being refilled has many such sets, and
every checkpoint writes them.
"""

from __future__ import annotations

from collections.abc import Set
from typing import Final

from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE

_BLOCKS: Final = CHUNK_SIZE // BLOCK_SIZE
_ALL: Final = frozenset(range(_BLOCKS))


def pack(blocks: Set[int]) -> bytes:
    """Return a bitmap in which block `b` is bit `b & 7` of byte `b >> 3`."""
    is_sparse = 2 * len(blocks) <= _BLOCKS
    bitmap = bytearray(_BLOCKS // 8) if is_sparse else bytearray(b"\xff" * (_BLOCKS // 8))
    for block in blocks if is_sparse else _ALL - blocks:
        bitmap[block >> 3] ^= 1 << (block & 7)
    return bytes(bitmap)


def unpack(bitmap: bytes) -> set[int]:
    return {block for block in range(8 * len(bitmap)) if bitmap[block >> 3] >> (block & 7) & 1}
