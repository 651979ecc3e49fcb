"""The checksums of file data: one CRC32C for each piece of PIECE_SIZE bytes."""

from __future__ import annotations

import struct

from crc32c import crc32c

from curve_storage.fs.protocol.model import PIECE_SIZE


def compute_checksums(data: bytes | bytearray | memoryview) -> list[int]:
    """Return the CRC32C of every PIECE_SIZE bytes of the data. The last piece may be shorter."""
    view = memoryview(data)
    # Keep the GIL, because handing it to another thread and back takes longer than the checksum of one piece.
    return [crc32c(view[at : at + PIECE_SIZE], gil_release_mode=0) for at in range(0, len(view), PIECE_SIZE)]


def encode_checksums(data: bytes | memoryview) -> bytes:
    """Return the checksums of the data as little-endian u32 values, which is the format of `SliceObjects.checksums`."""
    sums = compute_checksums(data)
    return struct.pack(f"<{len(sums)}I", *sums)
