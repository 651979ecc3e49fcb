"""Read through a whole partition, for checks, dumps and restores. Corrupt records are skipped where possible."""

import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import (
    sharing,
    slices,
)
from curve_storage.fs.metadata.partition import Partition, decode_inode
from curve_storage.fs.protocol.dump_format import Pair
from curve_storage.fs.protocol.model import (
    ROOT_INO,
    Inode,
    Slice,
)

_SCAN_BATCH_SIZE: Final = 1000
_MAX_PATH_DEPTH: Final = 100

Problem = tuple[int, str]
"""What a check reports: the number of the affected inode, and a description of the inconsistency."""


class FoundSlice(NamedTuple):
    """A slice of the file `ino`. `seq` is its sequence number, or 0 if only snapshots keep it."""

    ino: int
    seq: int
    file_slice: Slice


def iter_pairs(partition: Partition, kind: bytes) -> Iterator[Pair]:
    """Yield all keys that start with `kind`, with their values."""
    start = kind
    while page := partition.scan(start, keys.prefix_end(kind), _SCAN_BATCH_SIZE):
        yield from page
        last_key, _ = page[-1]
        start = last_key + b"\0"


def iter_slices(partition: Partition, kind: bytes = keys.SLICE) -> Iterator[FoundSlice]:
    """Yield every readable slice that has objects.

    `kind` selects the slices of files (SLICE), the removed slices whose objects await deletion (GARBAGE), or those that
    only snapshots keep (SHARED).
    """
    for key, value in iter_pairs(partition, kind):
        try:
            found = _decode_slice(kind, key, value)
        except struct.error, msgspec.DecodeError:
            continue
        if found is not None and found.file_slice.objects is not None:
            yield found


def _decode_slice(kind: bytes, key: bytes, value: bytes) -> FoundSlice | None:
    """Decode the record of a slice. Return None for a shared one that a file still has, and so has a SLICE key too."""
    if kind == keys.SHARED:
        ino, _, _ = keys.unpack(key, 3)
        record = sharing.decode(value)
        return None if record.files else FoundSlice(ino, 0, record.file_slice)
    ino = keys.queued_ino_of(key) if kind == keys.GARBAGE else keys.first_number(key)
    return FoundSlice(ino, keys.seq_of(key), slices.decode_slice(value))


def iter_needed_slices(partition: Partition) -> Iterator[FoundSlice]:
    """Yield each slice whose objects a file or snapshot needs.

    A slice that a clone shares with its source is yielded for both.
    """
    yield from iter_slices(partition)
    yield from iter_slices(partition, keys.SHARED)


def find_paths(partition: Partition, inos: set[int]) -> dict[int, bytes]:
    """Return one path for each of these inodes that is reachable from the root. Scans all entries twice."""
    # Only directories record their parent, and no inode records its name. So the first scan finds the parents of the
    # given inodes, from which all ancestors follow, and the second finds the names of those.
    places = _find_entries(partition, inos)
    ancestors: set[int] = set()
    for ino, _ in places.values():
        while ino not in ancestors and (inode := read_inode(partition, ino)) is not None:
            ancestors.add(ino)
            ino = inode.parent
    places |= _find_entries(partition, ancestors)
    found = {}
    for ino in inos:
        current = ino
        parts = list[bytes]()
        while current != ROOT_INO and current in places and len(parts) < _MAX_PATH_DEPTH:
            current, name = places[current]
            parts.append(name)
        if current == ROOT_INO:
            found[ino] = b"/" + b"/".join(reversed(parts))
    return found


def _find_entries(partition: Partition, inos: set[int]) -> dict[int, tuple[int, bytes]]:
    """Return the parent and the name of one directory entry for each of these inodes that has any."""
    if not inos:
        return {}
    found = {}
    # Each directory entry has a POSITION key, which consists of its parent and its position in the listing.
    for key, value in iter_pairs(partition, keys.POSITION):
        ino, name = keys.listed_entry(value)
        if ino in inos:
            parent = leading_number(key)
            found[ino] = parent, name
    return found


def leading_number(key: bytes) -> int:
    """Return the first number of a key. Unlike `keys.first_number`, this accepts a key that is too short."""
    return int.from_bytes(key[1:9])


def read_inode(partition: Partition, ino: int) -> Inode | None:
    """Return an inode, or None if it is missing or corrupt. Unlike `Partition.find`, this does not cache it."""
    try:
        return decode_inode(partition.get(keys.key(keys.INODE, ino)) or b"")
    except struct.error, msgspec.DecodeError:
        return None
