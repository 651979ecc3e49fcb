"""Add and remove the slices of a file, and keep the counters that depend on them up to date.

A file is divided into *chunks* of 64 MiB. A slice is one written range within a chunk, and its sequence number says
which of two overlapping slices is the newer. Its data is in objects, or *inline* in the metadata. A *hole* is a slice
without data, which hides older data.

The maintenance worker *compacts* a chunk by replacing its slices with fewer ones. That also moves inline data to
objects, so inline data is *temporary*, except in the first INLINE_LIMIT bytes of a file.

The command that removes a slice also records it as *garbage*, which queues its objects for deletion, unless a snapshot
or a clone still refers to them. An object is therefore never deleted while a slice refers to it, and never leaked once
a slice has referred to it.

`partition.state.clock` is the partition's logical clock in milliseconds. `partition.space_change` returns the changes
to a quota directory's space counters.
"""

from typing import Final

import msgspec

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import captured_slices, sharing, store_space
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.protocol.model import (
    CHUNK_SIZE,
    INLINE_LIMIT,
    MAX_INT64,
    MAX_JOURNALED_DATA,
    PIECE_SIZE,
    SALT_BYTES,
    Inode,
    Slice,
    encrypted_size,
    overlap,
)
from curve_storage.fs.protocol.requests.base import encode

MAX_SLICES_PER_STEP: Final = 512
"""A command stops at the next chunk after it has handled this many slices, because it blocks all other commands."""
DUE_IMMEDIATELY: Final = 0
"""The timestamp of garbage that may be deleted immediately, without a grace period for readers."""
_OVERWRITE_SCAN_LIMIT: Final = 32
"""How many of a chunk's newest slices a write examines, to remove those that it overwrites completely.

Older slices are left for compaction.
"""
_INLINE_OVERWRITE_SCAN_LIMIT: Final = 8
"""How many of a file's newest sequence numbers an inline write examines instead."""

decode_slice: Final = msgspec.msgpack.Decoder(Slice).decode
decode_chunk_change: Final = msgspec.msgpack.Decoder(tuple[int, int]).decode
"""Decodes the value of a CHANGED_CHUNK key: the file's version and the partition's clock."""


def is_valid_slice(partition: Partition, file_slice: Slice) -> bool:
    """Return whether a slice lies within one chunk and has either matching checksums or matching inline data.

    In an encrypted file system, it must also be encrypted.
    """
    length = file_slice.length
    is_encrypted = len(file_slice.salt) > 0 or partition.state.encrypted
    if not is_within_chunk(file_slice) or (is_encrypted and len(file_slice.salt) != SALT_BYTES):
        return False
    if file_slice.objects is not None:
        # Each PIECE_SIZE bytes have a checksum of 4 bytes. Encrypted data has authentication tags instead.
        checksum_count = 0 if is_encrypted else -(-length // PIECE_SIZE)
        return not file_slice.data and len(file_slice.objects.checksums) == 4 * checksum_count
    stored_length = encrypted_size(length) if is_encrypted else length
    return length <= MAX_JOURNALED_DATA and len(file_slice.data) == stored_length


def is_within_chunk(file_slice: Slice) -> bool:
    return file_slice.end <= MAX_INT64 and file_slice.offset // CHUNK_SIZE == (file_slice.end - 1) // CHUNK_SIZE


def add_written(partition: Partition, inode: Inode, slices: list[Slice]) -> None:
    """Add the slices of a write, extend the file to cover them, and remove recent slices that they hide completely."""
    # A slice that starts at or beyond the end of the file overwrites no data, so appending needs no scan.
    for chunk in sorted({file_slice.offset // CHUNK_SIZE for file_slice in slices if file_slice.offset < inode.size}):
        for key, value in _scan_recent(partition, inode, chunk, short=_is_small_inline_write(slices)):
            old = decode_slice(value)
            if any(new.offset <= old.offset and old.end <= new.end for new in slices):
                remove_slice(partition, inode, key, old)
    for file_slice in slices:
        put_slice(partition, inode, file_slice)
        inode.size = max(inode.size, file_slice.end)


def _is_small_inline_write(slices: list[Slice]) -> bool:
    """Return whether all slices of a write are temporarily inline, and none is longer than INLINE_LIMIT.

    A mount with a write lease runs this code too, and must get the same result as the metaserver. A longer slice can be
    inline in the mount's journal but have objects at the metaserver, so it must count on neither side.
    """
    return all(each.is_temporarily_inline and each.length <= INLINE_LIMIT for each in slices)


def _scan_recent(partition: Partition, inode: Inode, chunk: int, *, short: bool) -> list[tuple[bytes, bytes]]:
    """Return the keys and values of a chunk's newest slices.

    The `short` scan is for small writes, such as the commits of a database, which wait for it. It reads only the file's
    last few sequence numbers. Over the whole chunk, RocksDB would have to skip the deletion markers of all the slices
    that compaction has removed.
    """
    prefix = keys.key(keys.SLICE, inode.ino, chunk)
    if short:
        first_seq = max(0, inode.last_slice_seq + 1 - _INLINE_OVERWRITE_SCAN_LIMIT)
        return partition.scan(keys.key(keys.SLICE, inode.ino, chunk, first_seq), keys.prefix_end(prefix))
    return partition.scan_prefix(prefix, _OVERWRITE_SCAN_LIMIT, backwards=True)


def put_slice(partition: Partition, inode: Inode, file_slice: Slice) -> None:
    """Add a file's newest slice, and list its chunk for the maintenance worker if it could need compaction."""
    inode.last_slice_seq += 1
    store_slice(partition, inode, inode.last_slice_seq, file_slice)
    # A file's first slice has nothing to be merged with, so it needs compaction only if its data must be moved.
    if inode.last_slice_seq > 1 or file_slice.is_temporarily_inline:
        mark_chunk_changed(partition, inode, file_slice.offset // CHUNK_SIZE)


def mark_chunk_changed(partition: Partition, inode: Inode, chunk: int) -> None:
    """List a chunk for the maintenance worker, which decides whether it needs compaction."""
    key = keys.key(keys.CHANGED_CHUNK, inode.quota_dir, inode.ino, chunk)
    partition.put(key, encode([inode.version, partition.state.clock]))


def store_slice(partition: Partition, inode: Inode, seq: int, file_slice: Slice) -> None:
    """Store a slice under a sequence number that is not in use, and count its bytes."""
    partition.put(keys.key(keys.SLICE, inode.ino, file_slice.offset // CHUNK_SIZE, seq), encode(file_slice))
    partition.space_change(inode.quota_dir).slice_records += file_slice.record_bytes
    if not file_slice.is_hole:
        inode.stored_bytes += file_slice.length
        inode.stored_in_preallocated += overlap(inode.preallocated, file_slice.offset, file_slice.end)
    if file_slice.data:
        _count_inline(partition, inode, file_slice, 1)
    # The slice of a clone names the file for which its objects were written, its `origin`.
    is_borrowed = file_slice.objects is not None and file_slice.objects.origin != 0
    # A snapshot that is being taken (a capture) need not keep data that was written after its point in time.
    if partition.state.captures and not (file_slice.is_hole or is_borrowed):
        captured_slices.mark_newer(partition, inode, seq, file_slice)


def _count_inline(partition: Partition, inode: Inode, file_slice: Slice, sign: int) -> None:
    change = partition.space_change(inode.quota_dir)
    if file_slice.is_temporarily_inline:
        change.inline += sign * file_slice.length
    else:
        change.small += sign * file_slice.length


def remove_slice(partition: Partition, inode: Inode, key: bytes, file_slice: Slice) -> None:
    """Remove a slice and queue its objects for deletion, unless they are shared."""
    partition.delete(key)
    partition.space_change(inode.quota_dir).slice_records -= file_slice.record_bytes
    if file_slice.is_hole:
        return
    inode.stored_bytes -= file_slice.length
    inode.stored_in_preallocated -= overlap(inode.preallocated, file_slice.offset, file_slice.end)
    if file_slice.data:
        _count_inline(partition, inode, file_slice, -1)
    seq = keys.seq_of(key)
    # Nothing is shared until the partition's first snapshot has begun.
    if partition.state.has_shared:
        # A snapshot that is being taken may need this slice without having reached it yet.
        if partition.state.captures:
            captured_slices.hold_before_removal(partition, inode, seq, file_slice)
        was_shared = sharing.remove_from_file(partition, inode, seq, file_slice)
        if was_shared:
            return
    if file_slice.objects is not None:
        time = _garbage_time(partition, inode)
        # Compaction reuses sequence numbers, so the key is unique only with `layout`, which counts the compactions.
        partition.put(keys.key(keys.GARBAGE, time, inode.ino, seq, inode.layout, inode.quota_dir), encode(file_slice))
        partition.space_change(inode.quota_dir).garbage += file_slice.length


def _garbage_time(partition: Partition, inode: Inode) -> int:
    """Return the time from which a file's new garbage waits out the grace period for readers, or DUE_IMMEDIATELY."""
    # No reader needs the data of a deleted quota directory. But a dump, an exported copy of the metadata, may refer to
    # it. `held_since` is MAX_INT64 unless garbage is being held for a dump.
    if partition.is_in_deleted_quota_dir(inode) and store_space.held_since(partition) == MAX_INT64:
        return DUE_IMMEDIATELY
    # A clock of 0 must not be mistaken for DUE_IMMEDIATELY.
    return max(partition.state.clock, DUE_IMMEDIATELY + 1)


def chunk_end(chunk: int) -> int:
    """Return the file offset at which a chunk ends."""
    return min((chunk + 1) * CHUNK_SIZE, MAX_INT64)
