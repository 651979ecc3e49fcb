"""Operations on file content: writing, appending, truncating and punching holes.

A file's size and slices change together in one command, after the client has uploaded the objects. Two invariants hold:

- Beyond the file's size, its slices yield only zeros.
- A slice that is removed is recorded as garbage by the same command. An object is therefore never deleted while a slice
  refers to it, and never leaked once a slice has referred to it.
"""

from __future__ import annotations

import errno
from typing import Final

import msgspec

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.partition import Partition, refuse
from curve_storage.fs.protocol.model import CARRIED, CHUNK, INLINE, LARGEST, PIECE, Inode, Record
from curve_storage.fs.protocol.requests import (
    Allocate,
    Append,
    InodeReply,
    LateWrite,
    SetWriteError,
    Write,
    encode,
)

STEP: Final = 512
"""After removing this many slices, a command starts no further chunk, because it blocks all other commands."""
CROWD: Final = 8192
"""The most slices that one command removes from one chunk. A log file can have one slice per line."""
AT_ONCE: Final = 0
"""The timestamp of garbage that may be deleted immediately, without a grace period for readers."""
_LOOKED_AT: Final = 32
"""How many of a chunk's newest slices a write examines, to remove those that it overwrites completely.

Older slices are left for compaction.
"""

decode_record: Final = msgspec.msgpack.Decoder(Record).decode


def write(partition: Partition, wanted: Write) -> InodeReply:
    """Add slices to a file and charge the growth to the quotas."""
    inode = partition.inode(wanted.node)
    if not all(map(fits, wanted.records)):
        refuse(errno.EINVAL)
    before = _new_version(partition, inode)
    _add(partition, inode, wanted.records)
    charge(partition, inode, before)
    inode.mtime, inode.ctime = wanted.time, max(inode.ctime, wanted.time)
    return InodeReply(inode=inode)


def late_write(partition: Partition, wanted: LateWrite) -> InodeReply:
    """Apply a recovered write, or fail with ESTALE if the file has changed since the write was staged."""
    inode = partition.inode(wanted.write.node)
    if (
        (inode.version, inode.origin) != (wanted.version, wanted.origin)
        or (inode.mode, inode.uid, inode.gid) != (wanted.mode, wanted.uid, wanted.gid)
        or partition.get(keys.key(keys.XATTR, inode.node) + b"security.capability") is not None
    ):
        refuse(errno.ESTALE)
    return write(partition, wanted.write)


def append(partition: Partition, wanted: Append) -> InodeReply:
    """Add slices at the current end of a file. Returns ERANGE and the inode if they are not valid there."""
    inode = partition.inode(wanted.node)
    if inode.size + sum(record.length for record in wanted.records) > LARGEST:
        refuse(errno.EFBIG)
    placed, end = [], inode.size
    for record in wanted.records:
        placed.append(msgspec.structs.replace(record, offset=end))
        end += record.length
    if not all(fits(record) and (record.objects or record.end <= INLINE) for record in placed):
        return InodeReply(errno.ERANGE, inode=inode)
    return write(partition, Write(wanted.node, placed, wanted.time))


def allocate(partition: Partition, wanted: Allocate) -> InodeReply:
    """Extend a file or zero a range of it. Returns EINPROGRESS if another step is needed."""
    inode, end = partition.inode(wanted.node), wanted.offset + wanted.length
    if end > LARGEST:
        refuse(errno.EFBIG)
    before = _new_version(partition, inode)
    inode.mtime = inode.ctime = wanted.time
    done = not wanted.clear or _clear(partition, inode, wanted.offset, min(end, inode.size)) <= wanted.offset
    if done and not wanted.keep_size:
        inode.size = max(inode.size, end)
    charge(partition, inode, before)
    return InodeReply(inode=inode) if done else InodeReply(errno.EINPROGRESS)


def set_write_error(partition: Partition, request: SetWriteError) -> InodeReply:
    """Record or clear the error with which a mount has dropped writes to a file."""
    inode = partition.inode(request.node)
    inode.write_error = request.errno
    partition.changed(inode)
    return InodeReply(inode=inode)


def resize(partition: Partition, inode: Inode, size: int) -> bool:
    """Set a file's size. Return False if it was only partly truncated and another step is needed."""
    before = _new_version(partition, inode)
    if not size:
        # Truncation would have removed the dropped writes anyway.
        inode.write_error = 0
    inode.size = _clear(partition, inode, size, LARGEST, inode.size) if size < inode.size else size
    charge(partition, inode, before)
    return inode.size == size


def _new_version(partition: Partition, inode: Inode) -> int:
    """Start a new content version of a regular file, and return its charged bytes so far, for `charge`."""
    if not inode.is_file:
        refuse(errno.EISDIR if inode.is_directory else errno.EINVAL)
    partition.changed(inode)
    inode.version += 1
    inode.origin = partition.lease
    return inode.charged_bytes


def charge(partition: Partition, inode: Inode, before: int) -> None:
    """Charge the quotas for the change of `inode.charged_bytes` from `before`. Fails with ENOSPC beyond a quota."""
    if inode.links or inode.open_unlinked:
        partition.count(inode, inode.charged_bytes - before)
    # An unlinked file that grows must be open.
    elif inode.charged_bytes > before:
        charge_unlinked(partition, inode)


def charge_unlinked(partition: Partition, inode: Inode, *, checked: bool = True) -> None:
    """Start to count an unlinked file that is open. If `checked`, fails with ENOSPC beyond a quota."""
    if not inode.open_unlinked:
        partition.count(inode, inode.charged_bytes, 1, checked=checked)
        inode.open_unlinked = True
        partition.changed(inode)


def uncharge_unlinked(partition: Partition, inode: Inode) -> None:
    """Stop counting an unlinked file, if it was counted."""
    if inode.open_unlinked:
        partition.count(inode, -inode.charged_bytes, -1)
        inode.open_unlinked = False
        partition.changed(inode)


def fits(record: Record) -> bool:
    """Return whether a slice lies within one chunk and has either matching checksums or matching inline data."""
    if record.end > LARGEST or record.offset // CHUNK != (record.end - 1) // CHUNK:
        return False
    if record.objects is not None:
        return not record.data and len(record.objects.checksums) == 4 * -(-record.length // PIECE)
    return len(record.data) == record.length <= CARRIED


def _add(partition: Partition, inode: Inode, records: list[Record]) -> None:
    """Append slices, and remove recent slices that they overwrite completely."""
    for chunk in sorted({record.offset // CHUNK for record in records if record.offset < inode.size}):
        for key, value in partition.below(keys.key(keys.RECORD, inode.node, chunk), _LOOKED_AT, backwards=True):
            old = decode_record(value)
            if any(new.offset <= old.offset and old.end <= new.end for new in records):
                _drop(partition, inode, key, old)
    for record in records:
        _put(partition, inode, record)
        inode.stored += record.length
        inode.size = max(inode.size, record.end)


def _put(partition: Partition, inode: Inode, record: Record) -> None:
    inode.records += 1
    partition.put(keys.key(keys.RECORD, inode.node, record.offset // CHUNK, inode.records), encode(record))


def _drop(partition: Partition, inode: Inode, key: bytes, record: Record) -> None:
    """Remove a slice and queue its objects for deletion."""
    partition.delete(key)
    if not record.is_hole:
        inode.stored -= record.length
    if record.objects is not None:
        order = keys.numbers(key, 3)[2]
        time = AT_ONCE if partition.doomed(inode) else max(partition.state.clock, AT_ONCE + 1)
        partition.put(keys.key(keys.GARBAGE, time, inode.node, order), encode(record))


def _clear(partition: Partition, inode: Inode, start: int, end: int, size: int = LARGEST) -> int:
    """Zero the range from `start` to `end`, chunk by chunk from the back, within the work limit of one command.

    Returns:
        The offset from which the range is now zero, but at most `size`. It equals `start` when the work is done.
    """
    if start >= end or not inode.records:
        return start
    inode.cuts += 1
    first = keys.key(keys.RECORD, inode.node, start // CHUNK)
    before, dropped = (end - 1) // CHUNK + 1, 0
    while last := partition.scan(first, keys.key(keys.RECORD, inode.node, before), 1, backwards=True):
        if dropped >= STEP:
            return min(before * CHUNK, size)
        before = keys.numbers(last[0][0], 2)[1]
        if start <= before * CHUNK and _end_of(before) <= end and _thin(partition, inode, before):
            # Do not return the start of the chunk, because the caller might mistake that for completion.
            return min(before * CHUNK + 1, size)
        dropped += _clear_chunk(partition, inode, before, max(start, before * CHUNK), min(end, (before + 1) * CHUNK))
    return start


def _end_of(chunk: int) -> int:
    return min((chunk + 1) * CHUNK, LARGEST)


def _thin(partition: Partition, inode: Inode, chunk: int) -> bool:
    """If a chunk has too many slices for one command, remove the oldest, cover it with a hole and return True."""
    found = partition.below(keys.key(keys.RECORD, inode.node, chunk), CROWD)
    if len(found) < CROWD:
        return False
    for key, value in found:
        _drop(partition, inode, key, decode_record(value))
    _put(partition, inode, Record(chunk * CHUNK, _end_of(chunk) - chunk * CHUNK))
    return True


def _clear_chunk(partition: Partition, inode: Inode, chunk: int, start: int, end: int) -> int:
    """Zero a range within one chunk, and return the number of slices removed.

    Slices older than the newest MAX_SLICES_PER_CHUNK_STEP are only covered by a hole.
    """
    found = partition.below(keys.key(keys.RECORD, inode.node, chunk), CROWD, backwards=True)
    dropped, shows = 0, len(found) == CROWD
    for key, value in found:
        record = decode_record(value)
        if start <= record.offset and record.end <= end:
            _drop(partition, inode, key, record)
            dropped += 1
        elif record.offset < end and start < record.end and not record.is_hole:
            shows = True
    if shows:
        _put(partition, inode, Record(start, end - start))
    return dropped
