"""A partition is filled from a dump. It exists from the page on that has its state, which comes last."""

from __future__ import annotations

import errno
from collections.abc import Callable
from typing import Final

import msgspec

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import directories, slices
from curve_storage.fs.metadata.partition import Partition, decode_inode, decode_state, decode_tree
from curve_storage.fs.protocol.requests import Load, encode

KINDS: Final[dict[bytes, Callable[[bytes], object]]] = {
    keys.STATE: decode_state, keys.INODE: decode_inode, keys.ENTRY: directories.decode_entry, keys.POSITION: bytes,
    keys.RECORD: slices.decode_record, keys.XATTR: bytes, keys.NAMELESS: bytes, keys.TREE: decode_tree,
    keys.DOOMED: bytes,
}  # fmt: skip
"""What is taken over, and how its values are read. The rest is about mounts and objects of the dumped file system."""


def load(partition: Partition, wanted: Load) -> int:
    """An errno, or 0. That the keys fit together the sender has checked, see `check`."""
    attempt, begun = wanted.attempt.to_bytes(8), partition.get(keys.LOADING)
    if begun != attempt and (begun is not None or partition.exists):
        return errno.EEXIST
    try:
        for key, value in wanted.pairs:
            KINDS[key[:1]](value)
    except (KeyError, msgspec.DecodeError):
        return errno.EINVAL
    if not partition.exists:  # else a late copy
        for key, value in (*wanted.pairs, (keys.LOADING, attempt)):
            partition.put(key, _without_leases(value) if key == keys.STATE else value)
    return 0


def _without_leases(state: bytes) -> bytes:
    """Their count stays: inodes still carry their numbers."""
    return encode(msgspec.structs.replace(decode_state(state), leases={}, reservations=[]))
