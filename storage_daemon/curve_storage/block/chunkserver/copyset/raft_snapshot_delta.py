"""What a receiver says it has, and what the sender leaves out for that: the words between the two ends of a snapshot.

Versions before it know neither: they send everything, and are sent everything.
"""

from __future__ import annotations

from array import array
from dataclasses import dataclass

import msgspec

from curve_storage.errors import Corruption

FILE = "difference"
_VERSION = 2


@dataclass(frozen=True, slots=True)
class Held:
    """index: the state up to which the receiver has applied the log; lacking: chunks of which it has no good copy."""

    index: int
    lacking: frozenset[int]

    def encode(self) -> bytes:
        return msgspec.msgpack.encode((_VERSION, self.index, _pack(self.lacking)))


def held(data: bytes) -> Held | None:
    """None: of a version that this one does not know, so everything is sent."""
    try:
        version, index, lacking = msgspec.msgpack.decode(data, type=tuple[int, int, bytes])
    except (msgspec.MsgspecError, ValueError):
        return None
    return Held(index, frozenset(_unpack(lacking))) if version == _VERSION else None


@dataclass(frozen=True, slots=True)
class Difference:
    """unchanged: chunks of the snapshot that are not sent, for they are as they were at the receiver's index. partly:
    those of which only the blocks are sent that have changed since. changes: the sender's `ChangeIndex`, encoded."""

    unchanged: frozenset[int]
    partly: frozenset[int]
    changes: bytes

    def encode(self) -> bytes:
        return msgspec.msgpack.encode((_VERSION, _pack(self.unchanged), _pack(self.partly), self.changes))


def difference(data: bytes, *, where: str) -> Difference:
    """Raises Corruption."""
    try:
        _, unchanged, partly, changes = msgspec.msgpack.decode(data, type=tuple[int, bytes, bytes, bytes])
        return Difference(frozenset(_unpack(unchanged)), frozenset(_unpack(partly)), changes)
    except (msgspec.MsgspecError, ValueError) as error:
        raise Corruption(f"not readable: {error}", where=where, todo="Send the snapshot again") from error


def _pack(chunks: frozenset[int]) -> bytes:
    return array("Q", sorted(chunks)).tobytes()


def _unpack(data: bytes) -> array[int]:
    found = array("Q")
    found.frombytes(data)
    return found
