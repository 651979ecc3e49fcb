"""The keys of a copyset. Numbers are big-endian, so that ranges are in their order.

Every key of a partition begins with file system and partition, u32 each; file system 0 is the copyset's own.

    p                          the partition's state
    i node                     inode
    e parent name              entry
    c parent position          the same for listings: node and name
    r node chunk order         record
    x node name                extended attribute
    k node                     locks
    s session                  session with its answers
    u held node                a node without a name
    g time node order          a record whose objects are to be deleted
    q node                     a tree
    z node                     a directory of a deleted tree: the position up to which it is emptied
    b                          it was filled from a dump, or is being: the attempt
"""

from __future__ import annotations

from struct import Struct
from typing import Final

Range = tuple[bytes, bytes]
"""From the first key to before the second."""

APPLIED: Final = bytes(8) + b"applied"
FORMAT: Final = bytes(8) + b"format"

_PREFIX: Final = Struct(">II")
_NUMBERS: Final = tuple(Struct(">" + "Q" * count) for count in range(4))

STATE: Final = b"p"
INODE: Final = b"i"
ENTRY: Final = b"e"
POSITION: Final = b"c"
RECORD: Final = b"r"
XATTR: Final = b"x"
LOCKS: Final = b"k"
SESSION: Final = b"s"
NAMELESS: Final = b"u"
GARBAGE: Final = b"g"
TREE: Final = b"q"
DOOMED: Final = b"z"
LOADING: Final = b"b"


def prefix(filesystem: int, partition: int) -> bytes:
    return _PREFIX.pack(filesystem, partition)


def key(kind: bytes, *numbers: int) -> bytes:
    """Without the prefix."""
    return kind + _NUMBERS[len(numbers)].pack(*numbers)


def numbers(found: bytes, count: int) -> tuple[int, ...]:
    """The first of a key without the prefix."""
    return _NUMBERS[count].unpack_from(found, 1)


def behind(start: bytes) -> bytes:
    """The first key after all that begin so."""
    start = start.rstrip(b"\xff")
    return start[:-1] + bytes((start[-1] + 1,))
