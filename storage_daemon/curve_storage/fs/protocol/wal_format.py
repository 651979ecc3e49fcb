"""Read and write change records, each of which describes what a command did to one metadata key.

The format follows the CurveFS design document on metadata persistence:

    SET: 0x01 · key length u32 · key · value length u32 · value · checksum of all preceding bytes, 8 bytes
    DEL: 0x02 · key length u32 · key · checksum

Integers and checksums are as in `dump_format`. The Raft log stores commands, not these records;
`fs.metaserver.wal_decoder` derives the changes from it.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from typing import BinaryIO, Final

from curve_storage.errors import Corruption
from curve_storage.units import MiB

_SET: Final = b"\x01"
_DEL: Final = b"\x02"
_CHECKSUM_SIZE: Final = 8
_MAX_FIELD_SIZE: Final = 64 * MiB

Change = tuple[bytes, bytes | None]
"""A key and its new value, or None if the key was deleted."""


def encode(key: bytes, value: bytes | None) -> bytes:
    """Return a SET record, or a DEL record if `value` is None."""
    record = _DEL + _with_length(key) if value is None else _SET + _with_length(key) + _with_length(value)
    return record + hashlib.blake2b(record, digest_size=_CHECKSUM_SIZE).digest()


def read(file: BinaryIO, where: str) -> Iterator[Change]:
    """Yield the changes in a file of records. Raises Corruption at the first invalid record."""
    offset = 0
    while kind := file.read(1):
        key = _read_field(file)
        value = _read_field(file) if kind == _SET else None
        record = encode(key, value)
        if record[:1] != kind or file.read(_CHECKSUM_SIZE) != record[-_CHECKSUM_SIZE:]:
            raise Corruption(
                "a log record is truncated, or its checksum does not match",
                where=f"{where} offset {offset}",
                todo="Create the file again with `curve fs waldump`",
            )
        offset += len(record)
        yield key, value


def _with_length(part: bytes) -> bytes:
    return len(part).to_bytes(4, "little") + part


def _read_field(file: BinaryIO) -> bytes:
    return file.read(min(int.from_bytes(file.read(4), "little"), _MAX_FIELD_SIZE))
