"""Encode and decode the *notice*, the 16 bits with which a chunkserver tells its peers how much space it has.

    Bit 15     The chunkserver is *backlogged*: too many committed writes wait in its memory for disk space.
    Bit 14     It is still preallocating ("formatting") its chunk files.
    Bits 0-13  One more than the number of new chunks that it can take, or 0 for plenty.

For example, 0 means plenty of space, 1 means no free file, and 101 means 100 free files. A backlogged chunkserver sends
one of two fixed values.
"""

from typing import Final

_BACKLOGGED: Final = 1 << 15
_FORMATTING: Final = 1 << 14
_COUNT_MASK: Final = _FORMATTING - 1

PLENTY: Final = 1 << 12
"""With at least this many free chunk files, a chunkserver no longer reports the exact count."""
NO_WRITES: Final = _BACKLOGGED
"""The notice of a backlogged chunkserver whose file system rejects even writes to existing files."""
EXISTING_FILES_ONLY: Final = _BACKLOGGED | 1
"""The notice of a backlogged chunkserver that has no free file, but can write to the files that it has."""


def encode_free_files(count: int, *, formatting: bool) -> int:
    if count >= PLENTY:
        return 0
    return (1 + max(0, count)) | (_FORMATTING if formatting else 0)


def free_files(notice: int) -> int | None:
    """Return the number of free files in a notice, or None if it has no count, as for plenty and for NO_WRITES."""
    count = notice & _COUNT_MASK
    return count - 1 if count else None


def is_backlogged(notice: int) -> bool:
    return bool(notice & _BACKLOGGED)


def is_formatting(notice: int) -> bool:
    return bool(notice & _FORMATTING)
