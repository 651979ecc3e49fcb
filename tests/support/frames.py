"""Encode frames of the data protocol, for tests that write to a socket themselves."""

from __future__ import annotations

from collections.abc import Sequence

from curve_storage.wire.frame import Buffer, head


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
    prefix, crc = head(message_type, flags, status, request_id, meta, sum(len(piece) for piece in pieces))
    return b"".join((prefix, crc, meta, *pieces))
