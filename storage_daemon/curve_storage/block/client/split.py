"""Split a byte range of a volume into requests that a chunkserver accepts."""

from collections.abc import Iterator
from typing import Final

from curve_storage.units import CHUNK_SIZE, MiB

MAX_REQUEST = MiB
"""The maximum length of one chunk write, in bytes."""
_CHUNK_MASK: Final = CHUNK_SIZE - 1
_ZEROS: Final = memoryview(bytes(MAX_REQUEST))


def split_range(offset: int, length: int, limit: int = MAX_REQUEST) -> Iterator[tuple[int, int]]:
    """Yield (offset, length) parts of a range that are at most `limit` bytes long and cross no chunk boundary."""
    end = offset + length
    while offset < end:
        part = min(end - offset, limit, CHUNK_SIZE - (offset & _CHUNK_MASK))
        yield offset, part
        offset += part


def zeros(length: int) -> memoryview:
    """Return a read-only view of `length` zero bytes."""
    return _ZEROS[:length] if length <= MAX_REQUEST else memoryview(bytes(length))
