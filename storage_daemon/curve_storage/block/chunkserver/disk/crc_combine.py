"""The CRC32C of several blocks in a row, from those of each: for a long read, one pass over its data is then enough.

CRC32C(A + B) = S(CRC32C(A)) ^ CRC32C(B), where S appends as many zero bytes as B has. S is linear: for one length of B
it is four tables, one for each byte of its argument. Source: how zlib's `crc32_combine` works.
"""

from __future__ import annotations

from typing import Final

from crc32c import crc32c

from curve_storage.units import BLOCK_SIZE


def _tables() -> list[list[int]]:
    zeros = bytes(BLOCK_SIZE)
    unit = [crc32c(zeros, 1 << bit) ^ crc32c(zeros) for bit in range(32)]
    tables = []
    for byte in range(4):
        table = [0]
        for bit in range(8):
            table += [value ^ unit[8 * byte + bit] for value in table]
        tables.append(table)
    return tables


_TABLES: Final = _tables()
_FIRST: Final = _TABLES[0]
_SECOND: Final = _TABLES[1]
_THIRD: Final = _TABLES[2]
_FOURTH: Final = _TABLES[3]


def joined(entries: memoryview) -> int:
    """entries: the checksums (format "I") of blocks of 4 KiB. -1 when one is 0: it says nothing of its block."""
    whole = 0
    for entry in entries:
        if not entry:
            return -1
        whole = (
            _FIRST[whole & 0xFF]
            ^ _SECOND[whole >> 8 & 0xFF]
            ^ _THIRD[whole >> 16 & 0xFF]
            ^ _FOURTH[whole >> 24]
            ^ entry
        )
    return whole
