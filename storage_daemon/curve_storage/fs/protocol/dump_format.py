"""The `CURVEFS` dump: all keys and values of one copyset, as the founding document on metadata persistence has it.

    "CURVEFS" · version u32 · number of pairs u64 · pairs · 0xFF · checksum of all that, 8 bytes
    pair: key length u32 · key · value length u32 · value

Integers are little-endian. The checksum, which the document leaves open, is BLAKE2b with a digest of 8 bytes.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from struct import Struct
from typing import Final

from curve_storage.errors import Corruption, NewerVersion
from curve_storage.units import MiB

MAGIC: Final = b"CURVEFS"
VERSION: Final = 1
_HEAD: Final = Struct("<7sIQ")
_LENGTH: Final = Struct("<I")
_END: Final = b"\xff"
_CHECKSUM: Final = 8
_LONGEST: Final = 64 * MiB

Pair = tuple[bytes, bytes]


def encode(pairs: Iterable[Pair]) -> bytes:
    return b"".join(_LENGTH.pack(len(part)) + part for pair in pairs for part in pair)


class Writer:
    """The dump is what `begin`, `pairs` and `end` return, in this order."""

    def __init__(self) -> None:
        self._digest = hashlib.blake2b(digest_size=_CHECKSUM)

    def begin(self, count: int) -> bytes:
        return self.encoded(_HEAD.pack(MAGIC, VERSION, count))

    def pairs(self, pairs: Iterable[Pair]) -> bytes:
        return self.encoded(encode(pairs))

    def end(self) -> bytes:
        return self.encoded(_END) + self._digest.digest()

    def encoded(self, data: bytes) -> bytes:
        """In the place of `pairs`: any part of what `encode` has made."""
        self._digest.update(data)
        return data


class Reader:
    """Takes a dump in parts of any size. Its pairs must not be trusted before `finish` has returned."""

    def __init__(self, where: str) -> None:
        self._where = where
        self._digest = hashlib.blake2b(digest_size=_CHECKSUM)
        self._rest = b""
        self._left: int | None = None

    def feed(self, data: bytes) -> list[Pair]:
        """The pairs that are whole now. Raises Corruption, NewerVersion."""
        data, at = self._rest + data, 0
        if self._left is None and len(data) >= _HEAD.size:
            self._left, at = self._head(data), _HEAD.size
        found: list[Pair] = []
        while self._left and (key := self._part(data, at)) is not None:
            value = self._part(data, at + _LENGTH.size + len(key))
            if value is None:
                break
            found.append((key, value))
            at += 2 * _LENGTH.size + len(key) + len(value)
            self._left -= 1
        self._digest.update(memoryview(data)[:at])
        self._rest = data[at:]
        return found

    def finish(self) -> None:
        """Raises Corruption unless all has come, as it was written."""
        digest = self._digest.copy()
        digest.update(_END)
        if self._left != 0 or self._rest != _END + digest.digest():
            raise self._damaged("it is cut short, or its checksum does not match")

    def _head(self, data: bytes) -> int:
        magic, version, count = _HEAD.unpack_from(data)
        if magic != MAGIC or version == 0:
            raise self._damaged("it does not begin as one does")
        if version > VERSION:
            raise NewerVersion(f"a dump of format {version}", where=self._where, todo="Run a newer version here")
        return int(count)

    def _part(self, data: bytes, at: int) -> bytes | None:
        start = at + _LENGTH.size
        if start > len(data):
            return None
        (length,) = _LENGTH.unpack_from(data, at)
        if length > _LONGEST:
            raise self._damaged(f"it has a key or value of {length} bytes")
        return data[start : start + length] if start + length <= len(data) else None

    def _damaged(self, why: str) -> Corruption:
        return Corruption(f"not an intact CURVEFS dump: {why}", where=self._where, todo="Have it made anew")
