"""Operations on file content: writing, appending, truncating, preallocating and punching holes.

A file's size and slices change together in one command, after the client has uploaded the objects. Two invariants hold:

- Beyond the file's size, its slices yield only zeros.
- A slice that is removed is recorded as garbage by the same command, unless it is still shared (see `sharing`). An
  object is therefore never deleted while a slice refers to it, and never leaked once a slice has referred to it.

A file is divided into *chunks* of 64 MiB. A slice is one written range within a chunk, and its sequence number says
which of two overlapping slices is the newer. A *hole* is a slice without data, which hides older data.

A slice's data is in objects, or *inline* in the metadata. Inline data near the start of a file stays there, and other
inline data is *temporary*, until compaction moves it to objects. *Garbage* is a removed slice whose objects are queued
for deletion. *Preallocated* ranges are charged to the quotas in advance, but have no slices until they are written.
A *capture* is a snapshot that is still being taken. A slice is *borrowed* if its objects were written for another
file, their `origin`, as in a clone.

A command blocks all others of its partition, so an operation on many slices is done in *steps*. Each step leaves a
valid file and replies with EINPROGRESS, and the client repeats the command.

A mount acknowledges writes before it sends them, so it *reserves* their quota beforehand. A mount with a *write lease*
changes files locally, and records the commands in a *journal* that it sends later. The inode's counters tell clients
which cached data is still valid: `version` counts changes of the content, `truncations` the times that a range was
zeroed, and `layout` the compactions, which replace slices without changing the content.
"""

from __future__ import annotations

import errno
from typing import Final

import msgspec

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import sharing, space
from curve_storage.fs.metadata.partition import Partition, fail
from curve_storage.fs.protocol.model import (
    CHUNK_SIZE,
    INLINE_LIMIT,
    MAX_INT64,
    MAX_JOURNALED_DATA,
    MAX_PREALLOCATED_RANGES,
    PIECE_SIZE,
    SALT_BYTES,
    Inode,
    Slice,
    encrypted_size,
    is_valid_preallocation,
    overlap,
)
from curve_storage.fs.protocol.requests.base import InodeReply, encode
from curve_storage.fs.protocol.requests.slices import Allocate, Append, SetWriteError, Write
from curve_storage.units import BLOCK_SIZE

MAX_SLICES_PER_STEP: Final = 512
"""A truncation stops at the next chunk after removing this many slices, because it blocks all other commands."""
MAX_SLICES_PER_CHUNK_STEP: Final = 8192
"""The most slices that one command removes from one chunk. A log file can have one slice per line."""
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


def write(partition: Partition, request: Write) -> InodeReply:
    """Add slices to a file and charge the growth to the quotas."""
    inode = partition.inode(request.ino)
    if not all(is_valid_slice(partition, each) for each in request.slices):
        fail(errno.EINVAL)
    for each in request.slices:
        # A write must bring new objects, not those of another file (`origin`) or shared ones. Removing such a slice
        # later would drop a reference that belongs to a snapshot or to another file.
        if each.objects is not None and (each.objects.origin or sharing.is_shared(partition, inode.ino, each)):
            fail(errno.EINVAL)
    before = _new_version(partition, inode)
    size = inode.size
    _add_slices(partition, inode, request.slices)
    is_charged = inode.links > 0 or inode.open_unlinked
    # `reserving_session` is set if the mount has reserved quota for this write, and has already acknowledged it. The
    # write must then not fail, even if a compaction (`layout`) has made the reservation too small.
    #
    # A file is charged for its stored bytes, but at most for its size. Take a sparse file of 10 MiB:
    # 1. It stores 12 MiB, mostly overwritten, and is charged 10 MiB. The mount reserves nothing for writes within it.
    # 2. A compaction leaves 4 MiB, and lowers the charge to that. The mount does not know.
    # 3. A write of 1 MiB within the file raises the charge to 5 MiB.
    if inode.layout and is_charged and partition.reserving_session:
        # This is the growth of the charge if the file had kept its old size, 1 MiB in the example. It is charged
        # unchecked, and added to `before`, so that `charge` below checks and charges only the rest.
        within_size = inode.allocated_after(size, 0) + inode.xattr_bytes - before
        partition.charge_quota(inode, within_size, checked=False)
        before += within_size
    charge(partition, inode, before)
    inode.mtime = request.time
    inode.ctime = max(inode.ctime, request.time)
    return InodeReply(inode=inode)


def append(partition: Partition, request: Append) -> InodeReply:
    """Add slices at the current end of a file.

    If a slice would cross a chunk boundary there, the reply has ERANGE and the current inode, so that the client can
    split its data again.
    """
    inode = partition.inode(request.ino)
    if inode.size + sum(file_slice.length for file_slice in request.slices) > MAX_INT64:
        fail(errno.EFBIG)
    placed = []
    end = inode.size
    for file_slice in request.slices:
        placed.append(msgspec.structs.replace(file_slice, offset=end))
        end += file_slice.length
    if not all(map(_is_within_chunk, placed)):
        return InodeReply(errno.ERANGE, inode=inode)
    return write(partition, Write(request.ino, placed, request.time))


def allocate(partition: Partition, request: Allocate) -> InodeReply:
    """Preallocate, zero or deallocate a range of a file, as fallocate(2) does.

    Replies with EINPROGRESS if only a part of the range is done, and the client must repeat the command.
    """
    inode = partition.inode(request.ino)
    end = request.offset + request.length
    if end > MAX_INT64:
        fail(errno.EFBIG)
    before = _new_version(partition, inode)
    inode.mtime = inode.ctime = request.time
    done = True
    if request.clear:
        zeroed_from = _zero_range(partition, inode, request.offset, min(end, inode.size))
        done = zeroed_from <= request.offset
    if done and request.preallocate:
        done = _preallocate(partition, inode, request.offset - request.offset % BLOCK_SIZE, _round_up(end))
    elif done and request.clear:
        _deallocate(partition, inode, _round_up(request.offset), end - end % BLOCK_SIZE)
    if done and not request.keep_size:
        inode.size = max(inode.size, end)
    # Punching a hole must work when the quota is exhausted.
    charge(partition, inode, before, checked=request.preallocate or not request.keep_size)
    return InodeReply(inode=inode) if done else InodeReply(errno.EINPROGRESS)


def _round_up(offset: int) -> int:
    """Round up to a whole block. Preallocation covers whole blocks, because a mapping is written back in pages."""
    return min(offset + -offset % BLOCK_SIZE, MAX_INT64)


def _preallocate(partition: Partition, inode: Inode, start: int, end: int) -> bool:
    """Add a range to a file's preallocation. Return False if it has so many slices that another step is needed."""
    ranges = inode.preallocated
    # Skip the part that is already preallocated, for example by the previous step.
    for low, high in ranges:
        if low <= start < high:
            start = high
    if start >= end:
        return True
    if len(ranges) >= MAX_PREALLOCATED_RANGES - 1:
        # The file may have no further range, so preallocate more than was requested: extend the preceding range or, if
        # there is none, start at 0. The limit always leaves room for a range that starts there.
        start = max([0] + [high for _, high in ranges if high <= start])
    # The slices in the new range must be counted, so one step stops at the chunk in which the scan reaches its limit.
    stop = end
    found = _scan_range(partition, inode, start, end, MAX_SLICES_PER_STEP)
    if len(found) == MAX_SLICES_PER_STEP:
        last_key, _ = found[-1]
        stop = min(end, _chunk_end(keys.chunk_of(last_key)))
    # Merge the new range with all that overlap or touch it.
    joined = [(start, stop)] + [(low, high) for low, high in ranges if low <= stop and start <= high]
    others = [(low, high) for low, high in ranges if high < start or stop < low]
    merged = min([low for low, _ in joined]), max([high for _, high in joined])
    _set_preallocated(partition, inode, [*others, merged], start, stop)
    return stop == end


def _deallocate(partition: Partition, inode: Inode, start: int, end: int) -> None:
    """Remove a zeroed range from a file's preallocation, unless that would split it into too many ranges."""
    if start >= end or not overlap(inode.preallocated, start, end):
        return
    ranges = [(low, min(high, start)) for low, high in inode.preallocated if low < start]
    ranges += [(max(low, end), high) for low, high in inode.preallocated if end < high]
    if is_valid_preallocation(tuple(ranges)):
        _set_preallocated(partition, inode, ranges, start, end)


def _set_preallocated(partition: Partition, inode: Inode, ranges: list[tuple[int, int]], start: int, end: int) -> None:
    """Set a file's preallocated byte ranges, and update the count of the bytes that are stored in them.

    The old and the new ranges may differ only between the offsets `start` and `end`.
    """
    old, new = inode.preallocated, tuple(sorted(ranges))
    for key, value in _scan_range(partition, inode, start, end, MAX_INT64):
        each = decode_slice(value)
        # The scan also returns the slices that this command has removed.
        if not each.is_hole and partition.get(key) is not None:
            inode.stored_in_preallocated += overlap(new, each.offset, each.end) - overlap(old, each.offset, each.end)
    inode.preallocated = new


def _scan_range(partition: Partition, inode: Inode, start: int, end: int, limit: int) -> list[tuple[bytes, bytes]]:
    """Return the stored slices of all chunks that a range touches."""
    if not inode.last_slice_seq:
        return []
    first = start // CHUNK_SIZE
    after = (end - 1) // CHUNK_SIZE + 1
    return partition.scan(keys.key(keys.SLICE, inode.ino, first), keys.key(keys.SLICE, inode.ino, after), limit)


def set_write_error(partition: Partition, request: SetWriteError) -> InodeReply:
    """Store in an inode the errno with which a mount has dropped writes to the file, or clear it with 0."""
    inode = partition.inode(request.ino)
    inode.write_error = request.errno
    partition.mark_changed(inode)
    return InodeReply(inode=inode)


def resize(partition: Partition, inode: Inode, size: int) -> bool:
    """Set a file's size. Return False if it was only partly truncated and another step is needed.

    Unless the file grows, this ends the preallocation beyond the new size, as on ext4.
    """
    before = _new_version(partition, inode)
    grows = size > inode.size
    if not size:
        # Truncation would have removed the dropped writes anyway.
        inode.write_error = 0
    # A truncation proceeds from the end of the file, and each step lowers the size as far as it has come.
    inode.size = _zero_range(partition, inode, size, MAX_INT64, inode.size) if size < inode.size else size
    if inode.size == size and not grows:
        _deallocate(partition, inode, _round_up(size), MAX_INT64)
    charge(partition, inode, before, checked=grows)
    return inode.size == size


def _new_version(partition: Partition, inode: Inode) -> int:
    """Increment a regular file's content version, and return the bytes of quota that it uses before the change.

    Pass the result to `charge` after the change.
    """
    if not inode.is_file:
        fail(errno.EISDIR if inode.is_directory else errno.EINVAL)
    partition.mark_changed(inode)
    inode.version += 1
    # If a lease's journal is lost, its version numbers are assigned again. The lease's ID tells the two uses apart.
    inode.version_lease = partition.lease
    return inode.charged_bytes


def charge(partition: Partition, inode: Inode, before: int, *, checked: bool = True) -> None:
    """Update the quota usage after the bytes that an inode uses have changed from `before` to their current value.

    With `checked`, this fails with ENOSPC if that exceeds a quota.
    """
    if inode.links or inode.open_unlinked:
        partition.charge_quota(inode, inode.charged_bytes - before, checked=checked)
    # An unlinked file that grows must be open.
    elif inode.charged_bytes > before:
        charge_unlinked(partition, inode, checked=checked)


def charge_unlinked(partition: Partition, inode: Inode, *, checked: bool = True) -> None:
    """Count an unlinked file towards the quotas because a mount has it open.

    With `checked`, this fails with ENOSPC if it exceeds a quota.
    """
    if not inode.open_unlinked:
        partition.charge_quota(inode, inode.charged_bytes, 1, checked=checked)
        inode.open_unlinked = True
        partition.mark_changed(inode)


def uncharge_unlinked(partition: Partition, inode: Inode) -> None:
    """Stop counting an unlinked file towards the quotas, if it was counted because a mount had it open."""
    if inode.open_unlinked:
        partition.charge_quota(inode, -inode.charged_bytes, -1)
        inode.open_unlinked = False
        partition.mark_changed(inode)


def is_valid_slice(partition: Partition, file_slice: Slice) -> bool:
    """Return whether a slice lies within one chunk and has either matching checksums or matching inline data.

    In an encrypted file system, it must also be encrypted.
    """
    length = file_slice.length
    salt = file_slice.salt
    if not _is_within_chunk(file_slice) or ((salt or partition.state.encrypted) and len(salt) != SALT_BYTES):
        return False
    if file_slice.objects is not None:
        # Each piece has a checksum of 4 bytes. A slice with a salt is encrypted, and has authentication tags instead.
        pieces = 0 if salt else -(-length // PIECE_SIZE)
        return not file_slice.data and len(file_slice.objects.checksums) == 4 * pieces
    return length <= MAX_JOURNALED_DATA and len(file_slice.data) == (encrypted_size(length) if salt else length)


def _is_within_chunk(file_slice: Slice) -> bool:
    return file_slice.end <= MAX_INT64 and file_slice.offset // CHUNK_SIZE == (file_slice.end - 1) // CHUNK_SIZE


def _add_slices(partition: Partition, inode: Inode, slices: list[Slice]) -> None:
    """Append slices, and remove recent slices that they overwrite completely."""
    # A slice that starts at or beyond the end of the file overwrites no data, so appending needs no scan.
    for chunk in sorted({file_slice.offset // CHUNK_SIZE for file_slice in slices if file_slice.offset < inode.size}):
        prefix = keys.key(keys.SLICE, inode.ino, chunk)
        # The short scan is for small inline writes beyond the file's first INLINE_LIMIT bytes (temporarily inline).
        # The length is tested too, because a mount with a write lease runs this code and must take the same branch as
        # the metaserver. A longer slice is inline in the mount's journal, but has objects at the metaserver.
        if all(new.is_temporarily_inline and new.length <= INLINE_LIMIT for new in slices):
            # A database commit waits for this scan, so it reads only the last few sequence numbers. Over the whole
            # chunk, RocksDB would have to skip the deletion markers of all the slices that compaction has removed.
            first_seq = max(0, inode.last_slice_seq + 1 - _INLINE_OVERWRITE_SCAN_LIMIT)
            recent = partition.scan(keys.key(keys.SLICE, inode.ino, chunk, first_seq), keys.prefix_end(prefix))
        else:
            recent = partition.scan_prefix(prefix, _OVERWRITE_SCAN_LIMIT, backwards=True)
        for key, value in recent:
            old = decode_slice(value)
            if any(new.offset <= old.offset and old.end <= new.end for new in slices):
                remove_slice(partition, inode, key, old)
    for file_slice in slices:
        put_slice(partition, inode, file_slice)
        inode.size = max(inode.size, file_slice.end)


def put_slice(partition: Partition, inode: Inode, file_slice: Slice) -> None:
    """Add a file's newest slice, and list its chunk for the maintenance worker if it could need compaction."""
    inode.last_slice_seq += 1
    store_slice(partition, inode, inode.last_slice_seq, file_slice)
    # A file's first slice has nothing to be merged with, so it needs compaction only if its data must be moved.
    if inode.last_slice_seq > 1 or file_slice.is_temporarily_inline:
        _mark_chunk_changed(partition, inode, file_slice.offset // CHUNK_SIZE)


def _mark_chunk_changed(partition: Partition, inode: Inode, chunk: int) -> None:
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
    is_borrowed = file_slice.objects is not None and file_slice.objects.origin != 0
    # A snapshot that is being taken need not keep data that was written after its point in time.
    if partition.state.captures and not (file_slice.is_hole or is_borrowed):
        sharing.exclude_from_captures(partition, inode, seq, file_slice)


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
    if partition.state.has_shared and sharing.remove_from_file(partition, inode, seq, file_slice):
        return
    if file_slice.objects is not None:
        # The retention period of garbage counts from this time. No reader needs the data of a deleted quota directory,
        # but a dump (a saved copy of the file system's metadata) may still refer to it. `held_since` is MAX_INT64
        # unless objects are being kept for a dump. The `max` keeps a clock of 0 from meaning DUE_IMMEDIATELY.
        time = (
            DUE_IMMEDIATELY
            if partition.is_in_deleted_quota_dir(inode) and space.held_since(partition) == MAX_INT64
            else max(partition.state.clock, DUE_IMMEDIATELY + 1)
        )
        # Compaction reuses sequence numbers, so the key is unique only together with the layout.
        partition.put(keys.key(keys.GARBAGE, time, inode.ino, seq, inode.layout, inode.quota_dir), encode(file_slice))
        partition.space_change(inode.quota_dir).garbage += file_slice.length


def _zero_range(partition: Partition, inode: Inode, start: int, end: int, size: int = MAX_INT64) -> int:
    """Zero a file's bytes from `start` to `end`, chunk by chunk from the back, as far as one command may go.

    Returns the offset that the work has reached. A truncation makes it the file's new size.

        Result                Meaning
        `start`               The whole range is zero.
        a chunk's start       The range is zero from there on. Another step must handle the earlier chunks.
        a chunk's start + 1   That chunk reads as zeros too, but another step must remove its remaining slices.

    `size` is not part of the range. It only caps the last two results: a truncation passes the file's present size, so
    that an unfinished step does not enlarge the file.
    """
    if start >= end or not inode.last_slice_seq:
        return start
    inode.truncations += 1
    first = keys.key(keys.SLICE, inode.ino, start // CHUNK_SIZE)
    # `chunk` is the lowest chunk that has been handled, so each scan looks below it. It starts just beyond the range.
    chunk = (end - 1) // CHUNK_SIZE + 1
    dropped = 0
    while last := partition.scan(first, keys.key(keys.SLICE, inode.ino, chunk), 1, backwards=True):
        if dropped >= MAX_SLICES_PER_STEP:
            return min(chunk * CHUNK_SIZE, size)
        # Go to the previous chunk that has any slices.
        last_key, _ = last[0]
        chunk = keys.chunk_of(last_key)
        chunk_start = chunk * CHUNK_SIZE
        covers_chunk = start <= chunk_start and _chunk_end(chunk) <= end
        if covers_chunk and _thin_out_chunk(partition, inode, chunk):
            # The chunk's start may equal `start`, which would mean completion, so report one byte more.
            return min(chunk_start + 1, size)
        dropped += _zero_in_chunk(partition, inode, chunk, max(start, chunk_start), min(end, chunk_start + CHUNK_SIZE))
    return start


def _chunk_end(chunk: int) -> int:
    return min((chunk + 1) * CHUNK_SIZE, MAX_INT64)


def _thin_out_chunk(partition: Partition, inode: Inode, chunk: int) -> bool:
    """Zero a whole chunk that has too many slices to remove in one command, and return whether it had that many.

    The oldest slices are removed, and the rest are hidden behind a new hole until a later command removes them.
    """
    found = partition.scan_prefix(keys.key(keys.SLICE, inode.ino, chunk), MAX_SLICES_PER_CHUNK_STEP)
    if len(found) < MAX_SLICES_PER_CHUNK_STEP:
        return False
    for key, value in found:
        remove_slice(partition, inode, key, decode_slice(value))
    put_slice(partition, inode, Slice(chunk * CHUNK_SIZE, _chunk_end(chunk) - chunk * CHUNK_SIZE))
    return True


def _zero_in_chunk(partition: Partition, inode: Inode, chunk: int, start: int, end: int) -> int:
    """Zero a range within one chunk, and return the number of slices removed.

    Slices older than the newest MAX_SLICES_PER_CHUNK_STEP are only covered by a hole.
    """
    found = partition.scan_prefix(keys.key(keys.SLICE, inode.ino, chunk), MAX_SLICES_PER_CHUNK_STEP, backwards=True)
    dropped = 0
    needs_hole = len(found) == MAX_SLICES_PER_CHUNK_STEP
    for key, value in found:
        file_slice = decode_slice(value)
        if start <= file_slice.offset and file_slice.end <= end:
            remove_slice(partition, inode, key, file_slice)
            dropped += 1
        elif file_slice.offset < end and start < file_slice.end and not file_slice.is_hole:
            needs_hole = True
    if needs_hole:
        put_slice(partition, inode, Slice(start, end - start))
    # The remaining slices may need compaction. In the other branch, `put_slice` has recorded that.
    elif 0 < dropped < len(found):
        _mark_chunk_changed(partition, inode, chunk)
    return dropped
