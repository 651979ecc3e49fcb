"""A set of a chunk's blocks as a bitmap: 512 bytes, where a set of numbers takes up to 250 KB. A disk that refills has
very many of them, and every checkpoint writes them."""

from __future__ import annotations

from collections.abc import Set
from typing import Final

from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE

_BLOCKS: Final = CHUNK_SIZE // BLOCK_SIZE
_ALL: Final = frozenset(range(_BLOCKS))


def pack(blocks: Set[int]) -> bytes:
    """Bit b & 7 of byte b >> 3 for block b."""
    few = 2 * len(blocks) <= _BLOCKS
    bitmap = bytearray(_BLOCKS // 8) if few else bytearray(b"\xff" * (_BLOCKS // 8))
    for block in blocks if few else _ALL - blocks:
        bitmap[block >> 3] ^= 1 << (block & 7)
    return bytes(bitmap)


def unpack(bitmap: bytes) -> set[int]:
    return {block for block in range(8 * len(bitmap)) if bitmap[block >> 3] >> (block & 7) & 1}
