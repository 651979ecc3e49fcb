"""Encode frames of the data protocol, for tests that write to a socket themselves."""

from collections.abc import Sequence

from crc32c import crc32c

from curve_storage.wire.frame import CRC, MAGIC, PREFIX, VERSION, Buffer


def encode(
    message_type: int,
    meta: Buffer = b"",
    payload: Buffer | Sequence[Buffer] = b"",
    *,
    flags: int = 0,
    status: int = 0,
    request_id: int = 0,
) -> bytes:
    """Return a whole frame as bytes."""
    pieces = (payload,) if isinstance(payload, bytes | bytearray | memoryview) else tuple(payload)
    payload_length = sum(len(piece) for piece in pieces)
    prefix = PREFIX.pack(MAGIC, VERSION, flags, message_type, status, request_id, len(meta), payload_length)
    return b"".join((prefix, CRC.pack(crc32c(meta, crc32c(prefix))), meta, *pieces))
