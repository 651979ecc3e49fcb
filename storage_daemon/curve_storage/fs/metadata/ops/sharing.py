"""Count the references to the slices that files share with snapshots and clones.

A *slice* is the record of one written range of a file. Its data is in objects, or *inline* in the metadata. *Garbage*
is a removed slice whose objects are queued for deletion. A snapshot's reference to a slice is a *hold*, and a cloned or
restored file that has the slice is a *borrower*.

Objects without a `SharedSlice` record belong to exactly one slice of one file. Objects with a record become garbage
when its last reference is dropped, so sources, snapshots and clones can be deleted in any order. A record counts in the
space usage of its *owner*, the quota directory whose file had the slice when the record was created.

Snapshots refer to inline slices in the same way. The data stays in the file, and moves to the record only if the file
removes the slice. A clone gets its own copy.

After each change of a record, `_store` applies this table:

    Holds   Files that have the slice   Result
    some    any number                  The record stays.
    none    two or more                 The record stays.
    none    one                         The record is dropped, and that file has the slice alone.
    none    none                        The record is dropped, and the objects become garbage.

For example, a snapshot of a file creates the record with one hold, and a clone of the snapshot adds a borrower. The
file then overwrites the slice, which clears `original`. When the snapshot is deleted too, only the clone is left, so
the record is dropped, and the slice is the clone's own.
"""

import errno
from typing import Final

import msgspec

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import successors
from curve_storage.fs.metadata.partition import Partition, fail
from curve_storage.fs.protocol.model import CHUNK_SIZE, Inode, Slice, SliceObjects, SpaceUsage
from curve_storage.fs.protocol.requests.base import encode
from curve_storage.fs.protocol.snapshots import InlineReference

_SHARED_GARBAGE: Final = 1 << 63
"""Set in the garbage key of a formerly shared slice, so that it differs from all ordinary ones."""
_INLINE: Final = 1 << 63
"""Set in the second number of the key of an inline slice's record. No session ID is that high."""
_RECORD_BYTES: Final = 80
"""The typical size of a record with its key, without inline data."""


class SharedSlice(msgspec.Struct, array_like=True):
    """The record that counts the references from files, snapshots and clones to the data of one slice.

    Attributes:
        file_slice: The slice. An inline one has no data here while its file has it.
        quota_dir: The quota directory that owns the slice.
        original: Whether the owner's file still has the slice.
        borrowers: The number of restored and cloned files that have it. Each is in another quota directory.
        holds: The number of references from snapshots.
        borrower_dirs: The exclusive or of the inode numbers of the borrowers' quota directories. It identifies the last
            borrower without a list: if A and B borrow and A stops, it is A ^ B ^ A, which is B.
    """

    file_slice: Slice
    quota_dir: int
    original: bool = True
    borrowers: int = 0
    holds: int = 0
    borrower_dirs: int = 0

    @property
    def files(self) -> int:
        return self.original + self.borrowers

    def count(self, usage: SpaceUsage, sign: int = 1) -> None:
        """Add the shared slice to the space usage of its owning quota directory, or subtract it if `sign` is -1.

        The data is `shared` while the owner's file has it. After that it is `held` while any snapshot refers to it, and
        `lent` if only clones do. Inline data that has moved to the record also counts as `small`.
        """
        length = sign * self.file_slice.length
        if self.original:
            usage.shared += length
        elif self.holds:
            usage.held += length
        else:
            usage.lent += length
        if self.holds:
            usage.snapshot_metadata += sign * _RECORD_BYTES
        else:
            usage.metadata += sign * _RECORD_BYTES
        usage.small += sign * self.file_slice.inline_bytes


decode: Final = msgspec.msgpack.Decoder(SharedSlice).decode


def key_of(ino: int, objects: SliceObjects) -> bytes:
    """Return the key of the record that counts the references to the objects of a slice of the file `ino`."""
    # In a borrower, `origin` is the inode for which the objects were written, so all files arrive at the same key.
    return keys.key(keys.SHARED, objects.origin or ino, objects.session, objects.number, objects.compaction)


def key_of_inline(reference: InlineReference) -> bytes:
    """Return the key of the record that counts the references to a slice whose data is stored in the metadata."""
    # A compaction reuses sequence numbers, so the key also needs `digest`, a hash of the slice's offset and data.
    chunk = reference.offset // CHUNK_SIZE
    return keys.key(keys.SHARED, reference.ino, _INLINE | chunk, reference.seq, reference.digest)


def key_of_slice(ino: int, seq: int, file_slice: Slice) -> bytes:
    """Return the key of the record that counts the references to a slice's data. The slice must not be a hole."""
    if file_slice.objects is None:
        return key_of_inline(InlineReference.to(ino, seq, file_slice))
    return key_of(ino, file_slice.objects)


def find(partition: Partition, key: bytes) -> SharedSlice | None:
    """Return the reference counts of the shared slice with this key, or None if the slice is not shared."""
    found = partition.get(key)
    return None if found is None else decode(found)


def is_shared(partition: Partition, ino: int, file_slice: Slice) -> bool:
    """Return whether a snapshot or another file refers to the objects of a file's slice."""
    objects = file_slice.objects
    return objects is not None and partition.state.has_shared and partition.get(key_of(ino, objects)) is not None


def hold(partition: Partition, quota_dir: int, key: bytes, file_slice: Slice) -> None:
    """Add a snapshot's reference to a slice, so that its data is kept even if the file removes it.

    The file must have had the slice at some time since the taking of the snapshot began.
    """
    # Without a record, the file still has the slice. One that is removed while a snapshot is being taken gets a
    # temporary hold (see `captured_slices`).
    record = _take(partition, key) or SharedSlice(file_slice, quota_dir)
    record.holds += 1
    _store(partition, key, record)


def release(partition: Partition, key: bytes) -> None:
    """Drop a snapshot's reference to a shared slice, whose data becomes garbage when no reference is left."""
    if (record := _take(partition, key)) is not None:
        record.holds -= 1
        _store(partition, key, record)


def borrow(partition: Partition, quota_dir: int, ino: int, objects: SliceObjects) -> None:
    """Add a restored file's reference to objects of a snapshot. Fails with ESTALE if they are no longer shared."""
    key = key_of(ino, objects)
    record = _take(partition, key) or fail(errno.ESTALE)
    _count_borrower(partition, record, quota_dir, 1)
    # If the owner is deleted, what snapshots keep of it may count towards this clone's limit instead.
    successors.add_source(partition, quota_dir, record.quota_dir)
    _store(partition, key, record)


def _count_borrower(partition: Partition, record: SharedSlice, quota_dir: int, sign: int) -> None:
    """Add a clone's file to a record and to the usage of its quota directory, or remove it if `sign` is -1."""
    record.borrowers += sign
    record.borrower_dirs ^= quota_dir
    partition.space_change(quota_dir).borrowed += sign * record.file_slice.length


def remove_from_file(partition: Partition, inode: Inode, seq: int, file_slice: Slice) -> bool:
    """Drop a file's reference to a slice. Return False if it was not shared, so that its objects are now garbage."""
    key = key_of_slice(inode.ino, seq, file_slice)
    if (record := _take(partition, key)) is None:
        return False
    # Borrowers are always in other quota directories, so a file in the owner's is the original one.
    if inode.quota_dir == record.quota_dir:
        record.original = False
        # If the slice is inline, this moves its data from the file to the record.
        record.file_slice = file_slice
    else:
        _count_borrower(partition, record, inode.quota_dir, -1)
    _store(partition, key, record)
    return True


def _take(partition: Partition, key: bytes) -> SharedSlice | None:
    """Return a record and remove it from the space usage. The caller must pass it to `_store`."""
    if (record := find(partition, key)) is not None:
        record.count(partition.space_change(record.quota_dir), -1)
    return record


def _store(partition: Partition, key: bytes, record: SharedSlice) -> None:
    """Store a record if its slice is still shared, and queue the objects for deletion if nothing refers to them."""
    owner_usage = partition.space_change(record.quota_dir)
    if record.holds or record.files > 1:
        record.count(owner_usage)
        partition.put(key, encode(record))
        return
    partition.delete(key)
    if record.borrowers:
        # Only one clone has the slice, and becomes its owner. With one borrower, `borrower_dirs` is its directory.
        _count_borrower(partition, record, record.borrower_dirs, -1)
    elif not record.original and record.file_slice.objects is not None:
        partition.put(_garbage_key(partition, key, record.quota_dir), encode(record.file_slice))
        owner_usage.garbage += record.file_slice.length


def _garbage_key(partition: Partition, shared_key: bytes, quota_dir: int) -> bytes:
    """Return the key under which the objects of a formerly shared slice are queued for deletion.

    An ordinary key identifies a slice by two counters of its inode. This slice may have outlived its inode, so the
    number and the session of its objects take their places.
    """
    ino, session, number = keys.unpack(shared_key, 3)
    # The time 0 would make the garbage due at once, without a retention period for readers.
    time = max(1, partition.state.clock)
    return keys.key(keys.GARBAGE, time, ino, number, _SHARED_GARBAGE | session, quota_dir)
