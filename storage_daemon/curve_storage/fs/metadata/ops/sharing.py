"""Count the references to objects that files share with snapshots and clones.

Objects without a `SharedSlice` record belong to exactly one slice of one file. Objects with a record become garbage
when its last reference is dropped, so sources, snapshots and clones can be deleted in any order.

A snapshot adds its references page by page, some time after its point in time. Until it has finished, it therefore
also gets a reference to every slice that is removed from its source, unless that was written after the point in time.
"""

from __future__ import annotations

import errno
from typing import Final

import msgspec

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.partition import Partition, fail
from curve_storage.fs.protocol.model import Inode, Slice, SliceObjects, SpaceUsage
from curve_storage.fs.protocol.requests.base import encode

NOT_HELD: Final = b"\1"
"""The value of a CAPTURED key whose slice is newer than the snapshot. Any other such key stands for a reference."""
_SHARED_GARBAGE: Final = 1 << 63
"""Set in the `layout` part of the garbage key of a formerly shared slice, so that it differs from all other keys."""


class SharedSlice(msgspec.Struct, array_like=True):
    """The references to the objects of one slice.

    Attributes:
        quota_dir: The quota directory in whose space usage the record counts.
        original: Whether the file for which the objects were written still has the slice.
        borrowers: The number of restored and cloned files that have it.
        holds: The number of references from snapshots.
    """

    file_slice: Slice
    quota_dir: int
    original: bool = False
    borrowers: int = 0
    holds: int = 0

    @property
    def files(self) -> int:
        return self.original + self.borrowers

    def count(self, usage: SpaceUsage, sign: int = 1) -> None:
        """Add the record's contribution to a space usage, or subtract it if `sign` is -1."""
        length, files = sign * self.file_slice.length, self.files
        usage.shared += length * self.original
        if files:
            usage.duplicate += length * (files - 1)
        else:
            usage.held += length


decode: Final = msgspec.msgpack.Decoder(SharedSlice).decode


def key_of(ino: int, objects: SliceObjects) -> bytes:
    """Return the key of the record for the objects of a slice of the file `ino`."""
    return keys.key(keys.SHARED, objects.origin or ino, objects.session, objects.number, objects.compaction)


def is_shared(partition: Partition, ino: int, file_slice: Slice) -> bool:
    """Return whether a snapshot or another file refers to the objects of a file's slice."""
    objects = file_slice.objects
    return objects is not None and partition.state.has_shared and partition.get(key_of(ino, objects)) is not None


def hold(partition: Partition, quota_dir: int, ino: int, file_slice: Slice) -> None:
    """Add a snapshot's reference to a slice that the file `ino` has had at some time since the capture began."""
    assert file_slice.objects is not None
    key, is_borrowed = key_of(ino, file_slice.objects), bool(file_slice.objects.origin)
    # Without a record, the file must still have the slice, because its removal would have created one.
    record = _take(partition, key) or SharedSlice(file_slice, quota_dir, not is_borrowed, int(is_borrowed))
    record.holds += 1
    _store(partition, key, record)


def release(partition: Partition, key: bytes) -> None:
    """Drop a snapshot's reference."""
    if (record := _take(partition, key)) is not None:
        record.holds -= 1
        _store(partition, key, record)


def borrow(partition: Partition, ino: int, objects: SliceObjects) -> None:
    """Add a restored file's reference to objects of a snapshot. Fails with ESTALE if they are no longer shared."""
    key = key_of(ino, objects)
    record = _take(partition, key) or fail(errno.ESTALE)
    record.borrowers += 1
    _store(partition, key, record)


def exclude_from_captures(partition: Partition, inode: Inode, objects: SliceObjects) -> None:
    """Record that new objects are in none of the snapshots whose point in time has passed.

    Otherwise a writer that overwrites its files would fill the store while a large snapshot is being taken.
    """
    for snapshot_id, capture in partition.state.captures.items():
        marker = keys.key(keys.CAPTURED, snapshot_id) + key_of(inode.ino, objects)
        if capture.is_resumed and capture.covers(inode.quota_dir) and partition.get(marker) is None:
            partition.put(marker, NOT_HELD)


def remove_from_file(partition: Partition, inode: Inode, file_slice: Slice) -> bool:
    """Drop a file's reference to a slice. Return False if it was not shared, so that its objects are now garbage."""
    assert file_slice.objects is not None
    key = key_of(inode.ino, file_slice.objects)
    for snapshot_id, capture in partition.state.captures.items():
        marker = keys.key(keys.CAPTURED, snapshot_id) + key
        if capture.covers(inode.quota_dir) and partition.get(marker) is None:
            partition.put(marker, b"")
            hold(partition, inode.quota_dir, inode.ino, file_slice)
    if (record := _take(partition, key)) is None:
        return False
    if file_slice.objects.origin:
        record.borrowers -= 1
    else:
        record.original = False
    _store(partition, key, record)
    return True


def _take(partition: Partition, key: bytes) -> SharedSlice | None:
    """Return a record and remove it from the space usage. The caller must pass it to `_store`."""
    if (found := partition.get(key)) is None:
        return None
    record = decode(found)
    record.count(partition.space_change(record.quota_dir), -1)
    return record


def _store(partition: Partition, key: bytes, record: SharedSlice) -> None:
    """Store a record if its objects are still shared, and queue them for deletion if nothing refers to them."""
    change = partition.space_change(record.quota_dir)
    if record.holds or record.files > 1:
        record.count(change)
        partition.put(key, encode(record))
        return
    partition.delete(key)
    if not record.files:
        ino, session, number = keys.unpack(key, 3)
        time = max(1, partition.state.clock)
        garbage = keys.key(keys.GARBAGE, time, ino, number, _SHARED_GARBAGE | session, record.quota_dir)
        partition.put(garbage, encode(record.file_slice))
        change.garbage += record.file_slice.length
