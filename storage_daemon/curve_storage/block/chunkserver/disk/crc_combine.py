"""Combine the CRC32C checksums of consecutive blocks, so that a long read is verified in a single pass.

CRC32C(A + B) = S(CRC32C(A)) ^ CRC32C(B), where S advances the checksum over as many zero bytes as B has. S is linear,
so for a fixed length of B it reduces to four lookup tables, one for each byte of its argument. This is the method of
zlib's `crc32_combine`.
"""

from typing import Final

from crc32c import crc32c

from curve_storage.units import BLOCK_SIZE


def _tables() -> list[list[int]]:
    """Build the four lookup tables that advance a checksum over one block of zeros."""
    zeros = bytes(BLOCK_SIZE)
    # `unit[bit]` is S of a checksum with only that bit set. S of any other value is the XOR of those of its bits.
    unit = [crc32c(zeros, 1 << bit) ^ crc32c(zeros) for bit in range(32)]
    tables = []
    for byte in range(4):
        table = [0]
        for bit in range(8):
            # Doubling the table adds the byte values that have this bit set.
            table += [value ^ unit[8 * byte + bit] for value in table]
        tables.append(table)
    return tables


_TABLES: Final = _tables()
_FIRST: Final = _TABLES[0]
_SECOND: Final = _TABLES[1]
_THIRD: Final = _TABLES[2]
_FOURTH: Final = _TABLES[3]


def combine_checksums(entries: memoryview) -> int:
    """Return the CRC32C of consecutive 4 KiB blocks from their checksums, given as a view of format "I".

    Return -1 if any entry is 0, because that block has no checksum.
    """
    combined = 0
    for entry in entries:
        if not entry:
            return -1
        combined = (
            _FIRST[combined & 0xFF]
            ^ _SECOND[combined >> 8 & 0xFF]
            ^ _THIRD[combined >> 16 & 0xFF]
            ^ _FOURTH[combined >> 24]
            ^ entry
        )
    return combined
