"""Directory operations, with the semantics of mknod(2), link(2), unlink(2), rmdir(2) and rename(2).

The kernel's checks are repeated here, because its cached view may predate a change by another mount.
"""

from __future__ import annotations

import errno
import stat
from typing import Final

import msgspec

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import attributes, gc, slices
from curve_storage.fs.metadata.partition import Partition, refuse
from curve_storage.fs.protocol.model import LONGEST_NAME, LONGEST_TARGET, MOST_LINKS, ROOT, Entry, Inode
from curve_storage.fs.protocol.requests import InodeReply, Link, Make, Remove, Rename, UnlinkReply, encode

DIRECTORY_SIZE: Final = 4096
_TYPES: Final = (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK, stat.S_IFIFO, stat.S_IFSOCK, stat.S_IFCHR, stat.S_IFBLK)
decode_entry: Final = msgspec.msgpack.Decoder(Entry).decode


def make_root(partition: Partition, time: int) -> None:
    root = Inode(ROOT, stat.S_IFDIR | 0o1777, 0, 0, 2, time, time, time, DIRECTORY_SIZE, parent=ROOT)
    partition.changed(root)
    partition.count(root, 0, 1)


def directory(partition: Partition, node: int) -> Inode:
    """Return a directory's inode. Fails with ENOTDIR for another type, and with ENOENT if it was removed."""
    inode = partition.inode(node)
    if not inode.is_directory:
        refuse(errno.ENOTDIR)
    return inode if inode.links and not partition.doomed(inode) else refuse(errno.ENOENT)


def find(partition: Partition, parent: int, name: bytes) -> Entry | None:
    """Validate a name and return its entry in `parent`, or None if it does not exist."""
    if len(name) > LONGEST_NAME:
        refuse(errno.ENAMETOOLONG)
    if name in (b"", b".", b"..") or b"/" in name or b"\0" in name:
        refuse(errno.EINVAL)
    found = partition.get(keys.key(keys.ENTRY, parent) + name)
    return None if found is None else decode_entry(found)


def make(partition: Partition, wanted: Make) -> InodeReply:
    """Create an inode and, unless it is an unnamed temporary file, its directory entry."""
    parent, kind, time = directory(partition, wanted.parent), stat.S_IFMT(wanted.mode & 0xFFFF), wanted.time
    if kind not in _TYPES or (wanted.name is None and kind != stat.S_IFREG):
        refuse(errno.EINVAL)
    if len(wanted.target) > LONGEST_TARGET:
        refuse(errno.ENAMETOOLONG)
    if wanted.name is not None and (there := find(partition, parent.node, wanted.name)) is not None:
        other = partition.inode(there.node)
        allowed = wanted.uid == 0 or (wanted.uid == other.uid and other.mode & 0o600 == 0o600)
        return InodeReply(inode=other) if wanted.or_open and other.is_file and allowed else refuse(errno.EEXIST)
    node = partition.new_node(wanted.node)
    inode = Inode(node, wanted.mode & 0xFFFF, wanted.uid, wanted.gid, 0, time, time, time, device=wanted.device)
    inode.tree, inode.lease = parent.tree, partition.lease
    if inode.is_directory:
        inode.links, inode.size = 1, DIRECTORY_SIZE
    elif kind == stat.S_IFLNK:
        inode.target, inode.size = wanted.target, len(wanted.target)
    attributes.inherit(partition, parent, inode, wanted.umask)
    partition.changed(inode)
    if wanted.name is None:
        slices.charge_unlinked(partition, inode)
        gc.hold(partition, inode)
    else:
        inode.links += 1
        partition.count(inode, inode.charged_bytes, 1)
        _enter(partition, parent, wanted.name, inode, time)
    return InodeReply(inode=inode)


def link(partition: Partition, wanted: Link) -> InodeReply:
    inode, parent = partition.inode(wanted.node), directory(partition, wanted.parent)
    if inode.is_directory:
        refuse(errno.EPERM)
    if find(partition, parent.node, wanted.name) is not None:
        refuse(errno.EEXIST)
    if inode.tree != parent.tree:
        refuse(errno.EXDEV)
    if inode.links >= MOST_LINKS:
        refuse(errno.EMLINK)
    # The file was created with O_TMPFILE, or another mount has just unlinked it.
    if not inode.links:
        gc.rescue(partition, inode)
        slices.charge_unlinked(partition, inode)
        # The file stays charged to the quota, now because it has a name.
        inode.open_unlinked = False
    else:
        partition.count(inode, 0, 1)
    inode.links += 1
    _enter(partition, parent, wanted.name, inode, wanted.time)
    return InodeReply(inode=inode)


def remove(partition: Partition, wanted: Remove) -> UnlinkReply:
    parent = directory(partition, wanted.parent)
    entry = find(partition, parent.node, wanted.name) or refuse(errno.ENOENT)
    inode = partition.inode(entry.node)
    _check_removal(inode, wanted.directory)
    _refuse_tree(inode)
    _leave(partition, parent, wanted.name, entry, wanted.time)
    return _unlink(partition, inode)


def rename(partition: Partition, wanted: Rename) -> UnlinkReply:
    source, target, time = directory(partition, wanted.parent), directory(partition, wanted.new_parent), wanted.time
    entry = find(partition, source.node, wanted.name) or refuse(errno.ENOENT)
    there = find(partition, target.node, wanted.new_name)
    if there is not None and wanted.no_replace:
        refuse(errno.EEXIST)
    if there is None and wanted.exchange:
        refuse(errno.ENOENT)
    if there is not None and there.node == entry.node:
        return UnlinkReply()
    inode = partition.inode(entry.node)
    _refuse_tree(inode)
    if source.tree != target.tree:
        refuse(errno.EXDEV)
    _refuse_loop(partition, inode, target)
    if there is not None and there.node == source.node and not wanted.exchange:
        # The target is the source's own parent. Check it before the entry is removed, so that it is not empty.
        _check_removal(source, inode.is_directory)
    _leave(partition, source, wanted.name, entry, time)
    if there is None:
        # Within one directory the entry keeps its position, so that a concurrent listing returns it exactly once.
        _enter(partition, target, wanted.new_name, inode, time, entry.position if source is target else 0)
        return UnlinkReply()
    other = partition.inode(there.node)
    _refuse_tree(other)
    if wanted.exchange:
        _refuse_loop(partition, other, source)
    else:
        _check_removal(other, inode.is_directory)
    _leave(partition, target, wanted.new_name, there, time)
    _enter(partition, target, wanted.new_name, inode, time, there.position)
    if wanted.exchange:
        _enter(partition, source, wanted.name, other, time, entry.position)
        return UnlinkReply()
    return _unlink(partition, other)


def unhook(partition: Partition, name: bytes, time: int) -> None:
    """Remove an entry from the root directory, even if it is a directory that is not empty."""
    _leave(partition, partition.inode(ROOT), name, find(partition, ROOT, name) or refuse(errno.ENOENT), time)


def _refuse_tree(inode: Inode) -> None:
    """Fail with EBUSY for a quota directory. Like a mount point, it cannot be removed or renamed by users."""
    if inode.tree == inode.node:
        refuse(errno.EBUSY)


def _check_removal(inode: Inode, as_directory: bool) -> None:
    if inode.is_directory != as_directory:
        refuse(errno.ENOTDIR if as_directory else errno.EISDIR)
    if inode.entries:
        refuse(errno.ENOTEMPTY)


def _refuse_loop(partition: Partition, moved: Inode, into: Inode) -> None:
    """Fail with EINVAL if a directory would be moved into its own subtree."""
    if not moved.is_directory or moved.parent == into.node:
        return
    while into.node != moved.node:
        # The root and quota directories never move. Do not read them, because another mount may have leased them.
        if into.parent in (ROOT, into.tree):
            return
        into = partition.inode(into.parent)
    refuse(errno.EINVAL)


def _enter(partition: Partition, parent: Inode, name: bytes, inode: Inode, time: int, position: int = 0) -> None:
    """Add a directory entry at `position`, or with 0 at the directory's next position."""
    if not position:
        position, parent.position = parent.position, parent.position - 1
    partition.put(keys.key(keys.ENTRY, parent.node) + name, encode(Entry(inode.node, position)))
    partition.put(keys.key(keys.POSITION, parent.node, position), inode.node.to_bytes(8) + name)
    if inode.is_directory:
        inode.parent = parent.node
    _count(partition, parent, inode, 1, time)


def _leave(partition: Partition, parent: Inode, name: bytes, entry: Entry, time: int) -> None:
    partition.delete(keys.key(keys.ENTRY, parent.node) + name)
    partition.delete(keys.key(keys.POSITION, parent.node, entry.position))
    _count(partition, parent, partition.inode(entry.node), -1, time)


def _count(partition: Partition, parent: Inode, inode: Inode, more: int, time: int) -> None:
    """Update counters and timestamps after an entry was added (`delta` is 1) or removed (-1)."""
    parent.entries += more
    if inode.is_directory:
        parent.links += more
    parent.mtime = time
    partition.changed(parent, time)
    partition.changed(inode, time)


def _unlink(partition: Partition, inode: Inode) -> UnlinkReply:
    """Drop one link of an inode whose entry has been removed, and queue the inode for removal if it was the last."""
    inode.links = 0 if inode.is_directory else inode.links - 1
    partition.count(inode, 0 if inode.links else -inode.charged_bytes, -1)
    if inode.links:
        return UnlinkReply()
    gc.hold(partition, inode)
    return UnlinkReply(unlinked=[inode.node])
