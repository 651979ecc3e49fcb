"""Fill a new partition from a dump. The partition's state is in the last page, so it exists only once complete.

A dump is a copy of a partition's keys and values, without the contents of files. `fs.admin.dump_importer` imports it
as a new file system: it copies the objects, and then sends the pairs in several commands, the *pages*.
`partition.exists` becomes true when the STATE key is stored.

Each import has an ID, its `attempt`. The first page stores that under the IMPORT key, so that the pages of two imports
are never mixed.
"""

import errno
from collections.abc import Callable
from typing import Final

import msgspec

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import (
    directories,
    other_partitions,
    restores,
    sharing,
    slices,
    snapshot_catalog,
    snapshot_pages,
    trash_entries,
)
from curve_storage.fs.metadata.partition import Partition, decode_inode, decode_quota_dir, decode_space, decode_state
from curve_storage.fs.protocol.requests.base import encode
from curve_storage.fs.protocol.requests.partitions import ImportPage

IMPORTED_KINDS: Final[dict[bytes, Callable[[bytes], object]]] = {
    keys.STATE: decode_state, keys.INODE: decode_inode, keys.ENTRY: directories.decode_entry, keys.POSITION: bytes,
    keys.SLICE: slices.decode_slice, keys.XATTR: bytes, keys.UNLINKED: bytes, keys.QUOTA_DIR: decode_quota_dir,
    keys.REFERRAL: bytes, keys.ACCEPTED_NAME: bytes, keys.OTHER_PARTITIONS: other_partitions.decode,
    keys.DELETED_DIR: bytes, keys.SPACE: decode_space, keys.CHANGED_CHUNK: slices.decode_chunk_change,
    keys.SNAPSHOT: snapshot_catalog.decode, keys.UNNAMED_SNAPSHOT: snapshot_catalog.decode, keys.CAPTURED: bytes,
    keys.SNAPSHOT_PAGE: snapshot_pages.decode, keys.SHARED: sharing.decode, keys.RESTORE: restores.decode,
    keys.TRASH: trash_entries.decode, keys.TRASH_INDEX: bytes, keys.TRASHED_QUOTA_DIR: trash_entries.decode,
    keys.TRASH_NAME: bytes, keys.OLD_VERSION: bytes, keys.PURGED: trash_entries.decode,
    keys.REMOVED_QUOTA_DIR: decode_quota_dir, keys.UNLINKED_INDEX: bytes, keys.CLONE: bytes,
    keys.WRITE_ERROR: bytes,
}  # fmt: skip
"""The kinds of keys that are imported, each with a decoder that validates its values.

The other kinds describe the mounts and garbage objects of the dumped file system, and its key record.
"""


def import_page(partition: Partition, request: ImportPage) -> int:
    """Store one page of a dump's keys and values in a new partition, and return 0 or an errno.

    The sender has already checked the dump with `consistency`.
    """
    attempt = request.attempt.to_bytes(8)
    owning_attempt = partition.get(keys.IMPORT)
    # Another import has begun to fill the partition, or it was formatted in the ordinary way.
    if owning_attempt != attempt and (owning_attempt is not None or partition.exists):
        return errno.EEXIST
    try:
        # Decode every value before any is stored. A KeyError means a kind of key that must not be imported.
        for key, value in request.pairs:
            IMPORTED_KINDS[key[:1]](value)
    except KeyError, msgspec.DecodeError:
        return errno.EINVAL
    # If the partition is complete, this command is a delayed duplicate and is ignored.
    if not partition.exists:
        for key, value in (*request.pairs, (keys.IMPORT, attempt)):
            partition.put(key, _imported_value(key, value))
    return 0


def _imported_value(key: bytes, value: bytes) -> bytes:
    """Return a value of the dump without the parts that apply only to the dumped file system.

    The leases, the delegations and the quota reservations belong to its mounts, and `captures` are the snapshots that
    it was still taking. `garbage` counts its objects that await deletion, whose keys are not imported. The lease
    counter is kept, so that no new lease gets an ID that the dump's inodes still contain.
    """
    if key.startswith(keys.INODE):
        return encode(msgspec.structs.replace(decode_inode(value), delegated_to=0, revoked_from=0))
    if key == keys.STATE:
        return encode(msgspec.structs.replace(decode_state(value), leases={}, reservations=[], captures={}))
    if key.startswith(keys.SPACE):
        return encode(msgspec.structs.replace(decode_space(value), garbage=0))
    return value
