"""The checksums of file data: one CRC32C for each piece of PIECE_SIZE bytes."""

import struct
from typing import Final

from crc32c import crc32c

from curve_storage.fs.protocol.model import PIECE_SIZE

_ZEROS: Final = memoryview(bytes(PIECE_SIZE))


def compute_checksums(data: bytes | bytearray | memoryview) -> list[int]:
    """Return the CRC32C of every PIECE_SIZE bytes of the data. The last piece may be shorter."""
    view = memoryview(data)
    # Keep the GIL, because handing it to another thread and back takes longer than the checksum of one piece.
    return [crc32c(view[at : at + PIECE_SIZE], gil_release_mode=0) for at in range(0, len(view), PIECE_SIZE)]


def encode_checksums(data: bytes | memoryview) -> bytes:
    """Return the checksums of the data as little-endian u32 values, which is the format of `SliceObjects.checksums`."""
    sums = compute_checksums(data)
    return struct.pack(f"<{len(sums)}I", *sums)


def is_range_intact(
    checksums: bytes, length: int, start: int, data: memoryview, before: int = 0, after: int = 0
) -> bool:
    """Return whether `data` is what a slice with these checksums and this length has at the offset `start`.

    If the data begins or ends within a piece, `before` and `after` must be the CRC32C of the rest of that piece:

        |        piece        |        piece        |        piece        |
        | before |                     data                     |  after  |
    """
    end = start + len(data)
    # The first `head` bytes complete the piece in which the data begins.
    head = PIECE_SIZE - start % PIECE_SIZE
    sums = [crc32c(data[:head], before, gil_release_mode=0)]
    if len(data) > head:
        sums += compute_checksums(data[head:])
    # The last piece ends at the next multiple of PIECE_SIZE, or with the slice.
    if (missing := min(-end % PIECE_SIZE, length - end)) > 0:
        # For as many zeros as `rest` has bytes, crc(data + rest) == crc(data + zeros) ^ crc(zeros) ^ crc(rest).
        zeros = _ZEROS[:missing]
        sums[-1] = crc32c(zeros, sums[-1], gil_release_mode=0) ^ crc32c(zeros, gil_release_mode=0) ^ after
    return checksums.startswith(struct.pack(f"<{len(sums)}I", *sums), start // PIECE_SIZE * 4)
