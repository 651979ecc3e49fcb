"""Build a quota directory from the items of a snapshot or a backup, and give it its name when it is complete.

The directory is a consistent tree after every command, so it can be checked and deleted like any other.

Items refer to inodes by their index in the tree. A restore reserves consecutive inode numbers, so the inode with index
`i` gets the number `top + i`, where `top` is the new quota directory itself. With `borrow`, the new files share the
snapshot's objects (see `sharing`). Otherwise the caller has already copied them.

A restore is one `begin`, an `add_items` for each page of items, and then `finish` or `abort`. An item is an inode with
its first name, a further hard link, an extended attribute, or a *slice*, the record of one written range of a file.

A restore belongs to the *session* of the client that runs it. If that ends first, the cleanup of snapshots finds the
restore with `list_abandoned` and aborts it.
"""

import errno
import stat
from typing import Final

import msgspec
from msgspec.structs import replace

from curve_storage.fs.metadata import keys, sessions
from curve_storage.fs.metadata.ops import attributes, directories, quotas, sharing, slices, successors
from curve_storage.fs.metadata.partition import Partition, fail
from curve_storage.fs.protocol.model import (
    CHUNK_SIZE,
    INO_BITS,
    ROOT_INO,
    Inode,
    QuotaDirectory,
    QuotaUsage,
    is_valid_preallocation,
    overlap,
)
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS, Reply, encode
from curve_storage.fs.protocol.requests.restores import (
    AbortRestore,
    AddRestoredItems,
    BeginRestore,
    FinishRestore,
    RestoresReply,
)
from curve_storage.fs.protocol.snapshots import TreeInode, TreeLink, TreeSlice, TreeXattr


class Restore(msgspec.Struct, array_like=True):
    """An unfinished restore: its session, and how many inodes it has reserved and created."""

    session: int
    reserved: int
    created: int = 0


decode: Final = msgspec.msgpack.Decoder(Restore).decode


def begin(partition: Partition, session: int, request: BeginRestore) -> RestoresReply:
    """Start to restore a quota directory, by reserving consecutive inode numbers for it and its contents."""
    # This takes the next free number, because only a mount with a lease chooses numbers itself.
    ino = partition.allocate_ino(chosen=0)
    # The counter is the last number in use. `inodes` includes the directory itself, so one number stays unused.
    partition.state.ino_counter += request.inodes
    # The bits above INO_BITS hold the partition's number, so the counter must not reach them.
    if partition.state.ino_counter >> INO_BITS:
        fail(errno.ENOSPC)
    partition.put(keys.key(keys.RESTORE, ino), encode(Restore(session, request.inodes)))
    return RestoresReply(inos=[ino])


def add_items(partition: Partition, request: AddRestoredItems) -> Reply:
    """Add a page of inodes, links, attributes and slices to a directory being restored, and count them in its quota."""
    restore = _load(partition, request.ino)
    top = request.ino

    def get_inode(index: int) -> Inode:
        return partition.inode(top + index) if index < restore.created else fail(errno.EINVAL)

    size = files = 0
    for item in request.items:
        if isinstance(item, TreeInode):
            # Inodes must arrive in the order of their indexes, and stay within the reserved numbers.
            is_next = item.index == restore.created and item.index < restore.reserved
            if not is_next or partition.peek(top + item.index) is not None:
                fail(errno.EINVAL)
            _create_inode(partition, top, item, get_inode(item.parent) if item.index else None)
            restore.created += 1
            # A new file has no slices yet, so it is charged only the total length of its preallocated ranges.
            size += overlap(item.preallocated)
            files += 1
            continue
        inode = get_inode(item.index)
        before = inode.charged_bytes
        partition.mark_changed(inode)
        if isinstance(item, TreeLink):
            if inode.is_directory:
                fail(errno.EINVAL)
            inode.links += 1
            # The quota on files counts every name.
            files += 1
            directories.restore_entry(partition, get_inode(item.parent), item.name, inode)
        elif isinstance(item, TreeXattr):
            attributes.store_xattr(partition, inode, item.name, item.value)
        else:
            _add_slice(partition, inode, item, request.borrow)
        size += inode.charged_bytes - before
    partition.charge_quota(get_inode(0), size, files)
    partition.put(keys.key(keys.RESTORE, top), encode(restore))
    return Reply()


def _create_inode(partition: Partition, top: int, item: TreeInode, parent: Inode | None) -> None:
    # The item without a parent is the top of the tree, which must be a directory.
    allowed_types = directories.INODE_TYPES if parent else (stat.S_IFDIR,)
    if item.mode > 0xFFFF or stat.S_IFMT(item.mode) not in allowed_types:
        fail(errno.EINVAL)
    if item.preallocated and not (stat.S_ISREG(item.mode) and is_valid_preallocation(item.preallocated)):
        fail(errno.EINVAL)
    links = 2 if stat.S_ISDIR(item.mode) else 1
    inode = Inode(top + item.index, item.mode, item.uid, item.gid, links, item.atime, item.mtime, item.ctime, item.size)
    inode.device = item.device
    inode.target = item.target
    inode.quota_dir = top
    inode.preallocated = item.preallocated
    partition.mark_changed(inode)
    if parent is None:
        inode.parent = ROOT_INO
        # The directory has no name and no limits until `finish`. Its files keep their original times, and would move to
        # the cold store at once, so their age counts from `filled_at`. `wall` is converted from milliseconds.
        partition.store_quota_dir(QuotaDirectory(top, b"", QuotaUsage(), filled_at=partition.state.wall * 10**6))
    else:
        directories.restore_entry(partition, parent, item.name, inode)


def _add_slice(partition: Partition, inode: Inode, item: TreeSlice, borrow: bool) -> None:
    file_slice = item.file_slice
    objects = item.file_slice.objects
    # A hole is a slice without data. No slice may cross a multiple of CHUNK_SIZE, which for files is 64 MiB.
    is_valid_hole = file_slice.is_hole and file_slice.offset % CHUNK_SIZE + file_slice.length <= CHUNK_SIZE
    if not (inode.is_file and (is_valid_hole or slices.is_valid_slice(partition, file_slice))):
        fail(errno.EINVAL)
    if not inode.size:
        # Nothing would ever read or remove the slice.
        return
    if objects is not None and borrow:
        sharing.borrow(partition, inode.quota_dir, item.ino, objects)
        # Object names contain the number of the inode for which they were written, which is `item.ino` and not the new
        # inode. `origin` remembers it, and is set already if the snapshot's file had borrowed the objects itself.
        file_slice = replace(file_slice, objects=replace(objects, origin=objects.origin or item.ino))
    # `origin` marks borrowed objects. Without `borrow`, they must have been written for the new file.
    elif objects is not None and objects.origin:
        fail(errno.EINVAL)
    inode.version += 1
    slices.put_slice(partition, inode, file_slice)


def finish(partition: Partition, request: FinishRestore) -> Reply:
    """Complete the restore of a quota directory: give it its name in the root directory, and its limits."""
    restore = _load(partition, request.ino)
    quota_dir = partition.get_quota_dir(request.ino)
    if quota_dir is None or restore.created != restore.reserved:
        fail(errno.EINVAL)
    directories.attach_to_root(partition, request.name, partition.inode(request.ino), request.time)
    quota_dir.name = request.name
    # This `origin` names the snapshot or backup, and is unrelated to that of objects.
    quota_dir.origin = request.origin
    quota_dir.usage.max_bytes = request.max_bytes
    quota_dir.usage.max_files = request.max_files
    partition.store_quota_dir(quota_dir)
    # List it as a clone of the directories whose objects it borrows. If one of those is deleted, the data that its
    # snapshots keep counts towards the limits of its oldest clone.
    successors.register(partition, quota_dir)
    partition.delete(keys.key(keys.RESTORE, request.ino))
    return Reply()


def abort(partition: Partition, request: AbortRestore) -> Reply:
    """Queue the directory of an unfinished restore for removal. A finished one is left alone."""
    key = keys.key(keys.RESTORE, request.ino)
    if partition.get(key) is not None and (quota_dir := partition.get_quota_dir(request.ino)) is not None:
        # A mount with a lease may have changes in the tree that it has not sent yet, so it must give the lease up
        # first.
        partition.require_no_leases(request.ino)
        # Return the usage to the file system's quota now. The garbage collector removes the contents later.
        partition.charge_quota(partition.inode(request.ino), -quota_dir.usage.bytes, -quota_dir.usage.files)
        quotas.destroy(partition, request.ino)
    partition.delete(key)
    return Reply()


def list_abandoned(partition: Partition) -> RestoresReply:
    """Return unfinished restores whose sessions have ended."""
    found = partition.scan_prefix(keys.RESTORE, MAX_PAGE_ITEMS)
    return RestoresReply(
        inos=[keys.first_number(key) for key, value in found if not sessions.is_open(partition, decode(value).session)]
    )


def _load(partition: Partition, ino: int) -> Restore:
    return decode(partition.get(keys.key(keys.RESTORE, ino)) or fail(errno.ESTALE))
