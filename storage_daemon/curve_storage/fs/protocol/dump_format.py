"""Read and write `CURVEFS` dumps, which contain all metadata keys and values of one file system.

The format follows the CurveFS design document on metadata persistence:

    dump: "CURVEFS" · version u32 · number of pairs u64 · pairs · 0xFF · checksum of all preceding bytes, 8 bytes
    pair: key length u32 · key · value length u32 · value

Integers are little-endian. The design document does not specify the checksum; it is BLAKE2b with an 8-byte digest.
"""

import hashlib
from collections.abc import Iterable
from struct import Struct
from typing import Final

from curve_storage.errors import Corruption, NewerVersion
from curve_storage.units import MiB

MAGIC: Final = b"CURVEFS"
VERSION: Final = 1
_HEADER: Final = Struct("<7sIQ")
_LENGTH: Final = Struct("<I")
_END: Final = b"\xff"
_CHECKSUM_SIZE: Final = 8
_MAX_FIELD_SIZE: Final = 64 * MiB
"""The largest key or value, in bytes. A larger length indicates corruption."""

Pair = tuple[bytes, bytes]


def encode(pairs: Iterable[Pair]) -> bytes:
    """Encode key-value pairs as they appear in the body of a dump."""
    return b"".join(_LENGTH.pack(len(part)) + part for pair in pairs for part in pair)


class DumpWriter:
    """An incremental dump encoder. Concatenate the results of `begin`, `pairs` and `end`, in that order."""

    def __init__(self) -> None:
        self._digest = hashlib.blake2b(digest_size=_CHECKSUM_SIZE)

    def begin(self, count: int) -> bytes:
        """Return the header of a dump that will contain `count` pairs."""
        return self.encoded(_HEADER.pack(MAGIC, VERSION, count))

    def pairs(self, pairs: Iterable[Pair]) -> bytes:
        return self.encoded(encode(pairs))

    def end(self) -> bytes:
        """Return the end marker and the checksum."""
        return self.encoded(_END) + self._digest.digest()

    def encoded(self, data: bytes) -> bytes:
        """Return key-value pairs that `encode` has already encoded, unchanged, after adding them to the checksum."""
        self._digest.update(data)
        return data


class DumpReader:
    """An incremental dump decoder. Do not trust the pairs until `finish` has verified the checksum."""

    def __init__(self, where: str) -> None:
        self._where = where
        self._digest = hashlib.blake2b(digest_size=_CHECKSUM_SIZE)
        self._buffer = b""
        self._remaining_pairs: int | None = None

    def feed(self, data: bytes) -> list[Pair]:
        """Consume the next bytes of the dump and return the pairs that are now complete.

        Raises:
            Corruption: The data is not a valid dump.
            NewerVersion: The dump has a newer format version.
        """
        data = self._buffer + data
        at = 0
        if self._remaining_pairs is None and len(data) >= _HEADER.size:
            self._remaining_pairs = self._parse_header(data)
            at = _HEADER.size
        found: list[Pair] = []
        while self._remaining_pairs and (key := self._parse_field(data, at)) is not None:
            value = self._parse_field(data, at + _LENGTH.size + len(key))
            if value is None:
                break
            found.append((key, value))
            at += 2 * _LENGTH.size + len(key) + len(value)
            self._remaining_pairs -= 1
        self._digest.update(memoryview(data)[:at])
        self._buffer = data[at:]
        return found

    def finish(self) -> None:
        """Raise Corruption unless the dump is complete and its checksum matches."""
        digest = self._digest.copy()
        digest.update(_END)
        if self._remaining_pairs != 0 or self._buffer != _END + digest.digest():
            raise self._corruption("the data is truncated, or its checksum does not match")

    def _parse_header(self, data: bytes) -> int:
        magic, version, count = _HEADER.unpack_from(data)
        if magic != MAGIC or version == 0:
            raise self._corruption("the header is invalid (wrong magic number or format version)")
        if version > VERSION:
            raise NewerVersion(
                f"cannot read a CURVEFS dump of format version {version}",
                where=self._where,
                todo="Upgrade Curve on this machine",
            )
        return int(count)

    def _parse_field(self, data: bytes, at: int) -> bytes | None:
        start = at + _LENGTH.size
        if start > len(data):
            return None
        (length,) = _LENGTH.unpack_from(data, at)
        if length > _MAX_FIELD_SIZE:
            raise self._corruption(f"a key or value has an implausible length of {length} bytes")
        return data[start : start + length] if start + length <= len(data) else None

    def _corruption(self, why: str) -> Corruption:
        return Corruption(f"corrupt CURVEFS dump: {why}", where=self._where, todo="Create the dump again")
