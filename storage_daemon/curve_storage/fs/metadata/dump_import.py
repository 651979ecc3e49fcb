"""Fill a new partition from a dump. The partition's state is in the last page, so it exists only once complete."""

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
"""The kinds of keys that are imported, each with a decoder that validates its values.

The other kinds describe the mounts and garbage objects of the dumped file system.
"""


def load(partition: Partition, wanted: Load) -> int:
    """Import one page and return 0 or an errno. The sender has already checked the dump with `consistency`."""
    attempt, begun = wanted.attempt.to_bytes(8), partition.get(keys.LOADING)
    if begun != attempt and (begun is not None or partition.exists):
        return errno.EEXIST
    try:
        for key, value in wanted.pairs:
            KINDS[key[:1]](value)
    except (KeyError, msgspec.DecodeError):
        return errno.EINVAL
    # If the partition is complete, this command is a delayed duplicate and is ignored.
    if not partition.exists:
        for key, value in (*wanted.pairs, (keys.LOADING, attempt)):
            partition.put(key, _without_leases(value) if key == keys.STATE else value)
    return 0


def _without_leases(state: bytes) -> bytes:
    """Remove leases and reservations from a state. Keep the lease counter, because inodes still have lease IDs."""
    return encode(msgspec.structs.replace(decode_state(state), leases={}, reservations=[]))
