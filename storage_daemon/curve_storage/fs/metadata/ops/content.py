"""Operations on file content: writing, appending, truncating, preallocating and punching holes.

A file's size and slices change together in one command, after the client has uploaded the objects. Beyond the file's
size, its slices always yield zeros. No slice crosses the boundary of a *chunk*, which is 64 MiB of the file.

A command blocks all others of its partition, so an operation on many slices is done in *steps*. Each step leaves a
valid file and replies with EINPROGRESS, and the client repeats the command.

Each operation starts with `_new_version`, changes the file, and then charges the difference to the quotas.

A *slice* is the record of one written range of a file, whose data is inline or in *objects* of the object store. A
mount with a file's *delegation* may acknowledge writes before it sends them, and marks such a write as `delayed`. If
the delegation is revoked, `inode.revoked_from` names that mount, whose delayed writes are still accepted until another
mount changes the content.
"""

import errno

import msgspec

from curve_storage.fs.metadata.ops import file_charges, preallocation, sharing, slices, write_errors, zeroing
from curve_storage.fs.metadata.partition import Partition, fail
from curve_storage.fs.protocol.model import (
    MAX_INT64,
    Inode,
)
from curve_storage.fs.protocol.requests.base import InodeReply
from curve_storage.fs.protocol.requests.delegations import CHANGED_SINCE_REVOCATION
from curve_storage.fs.protocol.requests.slices import Allocate, Append, Write


def write(partition: Partition, request: Write) -> InodeReply:
    """Add slices to a file and charge the growth to the quotas."""
    inode = partition.inode(request.ino)
    if request.delayed and not inode.accepts_delayed_writes(partition.session):
        fail(CHANGED_SINCE_REVOCATION)
    if not all(slices.is_valid_slice(partition, each) for each in request.slices):
        fail(errno.EINVAL)
    for each in request.slices:
        # A write must bring new objects, not those of another file (`origin`) or shared ones. Removing such a slice
        # later would drop a reference that belongs to a snapshot or to another file.
        if each.objects is not None and (each.objects.origin or sharing.is_shared(partition, inode.ino, each)):
            fail(errno.EINVAL)
    already_charged = _new_version(partition, inode)
    old_size = inode.size
    slices.add_written(partition, inode, request.slices)
    # A compaction may have made the mount's quota reservation too small. `layout` counts the file's compactions.
    was_compacted = inode.layout > 0
    counts_towards_quota = inode.links > 0 or inode.open_unlinked
    has_reservation = partition.reserving_session != 0
    if was_compacted and counts_towards_quota and has_reservation:
        already_charged = _charge_within_size(partition, inode, old_size, already_charged)
    file_charges.charge(partition, inode, already_charged)
    inode.mtime = request.time
    inode.ctime = max(inode.ctime, request.time)
    # A mount can return its delegation with its last write. `returned_by` is then its session, and otherwise 0.
    inode.end_delegation(request.returned_by)
    return InodeReply(inode=inode)


def _charge_within_size(partition: Partition, inode: Inode, old_size: int, already_charged: int) -> int:
    """Charge what a write has added within the file's old size, even beyond the quota. Return the file's new charge.

    A mount reserves quota for a write and then acknowledges it, so the write must not fail. But a compaction, which
    drops overwritten data, can make the reservation too small. A file is charged for its stored bytes, but at most for
    its size. Take a sparse file of 10 MiB:

    1. It stores 12 MiB, mostly overwritten, and is charged 10 MiB. The mount reserves nothing for writes within it.
    2. A compaction leaves 4 MiB, and lowers the charge to that. The mount does not know.
    3. A write of 1 MiB within the file raises the charge to 5 MiB. This function charges that 1 MiB.
    """
    # The inode already has the new slices. This is its charge if they had not increased its size.
    charge_at_old_size = inode.allocated_after(size=old_size, written=0) + inode.xattr_bytes
    partition.charge_quota(inode, charge_at_old_size - already_charged, checked=False)
    return charge_at_old_size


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
    if not all(map(slices.is_within_chunk, placed)):
        return InodeReply(errno.ERANGE, inode=inode)
    return write(partition, Write(request.ino, placed, request.time, returned_by=request.returned_by))


def allocate(partition: Partition, request: Allocate) -> InodeReply:
    """Preallocate, zero or deallocate a range of a file, as fallocate(2) does.

    Replies with EINPROGRESS if only a part of the range is done, and the client must repeat the command.
    """
    inode = partition.inode(request.ino)
    end = request.offset + request.length
    if end > MAX_INT64:
        fail(errno.EFBIG)
    already_charged = _new_version(partition, inode)
    inode.mtime = inode.ctime = request.time
    done = _allocate_step(partition, inode, request, end)
    if done and not request.keep_size:
        inode.size = max(inode.size, end)
    # Punching a hole must work when the quota is exhausted.
    file_charges.charge(partition, inode, already_charged, checked=request.preallocate or not request.keep_size)
    return InodeReply(inode=inode) if done else InodeReply(errno.EINPROGRESS)


def _allocate_step(partition: Partition, inode: Inode, request: Allocate, end: int) -> bool:
    """Zero the range if that is requested, and then update its preallocation. Return False if it is not finished."""
    if request.clear and not zeroing.zero(partition, inode, request.offset, min(end, inode.size)):
        return False
    if request.preallocate:
        return preallocation.add(partition, inode, request.offset, end)
    if request.clear:
        preallocation.remove(partition, inode, request.offset, end)
    return True


def resize(partition: Partition, inode: Inode, size: int) -> bool:
    """Set a file's size. Return False if it was only partly truncated and another step is needed.

    Unless the file grows, this ends the preallocation beyond the new size, as on ext4.
    """
    already_charged = _new_version(partition, inode)
    grows = size > inode.size
    if not size:
        # The error says that a mount has dropped writes to the file. This truncation would have removed them anyway.
        write_errors.clear(partition, inode)
    if size < inode.size:
        zeroing.truncate(partition, inode, size)
    else:
        inode.size = size
    done = inode.size == size
    if done and not grows:
        preallocation.remove_from(partition, inode, size)
    file_charges.charge(partition, inode, already_charged, checked=grows)
    return done


def _new_version(partition: Partition, inode: Inode) -> int:
    """Increment a regular file's content version, and return the bytes of quota that it uses before the change."""
    if not inode.is_file:
        fail(errno.EISDIR if inode.is_directory else errno.EINVAL)
    partition.mark_changed(inode)
    inode.version += 1
    # After this change, the delayed writes of another mount could overwrite newer data, so they are no longer accepted.
    if inode.revoked_from != partition.session:
        inode.revoked_from = 0
    # If a lease's journal is lost, its version numbers are assigned again. The lease's ID tells the two uses apart.
    inode.version_lease = partition.lease
    return inode.charged_bytes
