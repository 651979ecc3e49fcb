"""Operations on owner, mode, timestamps and extended attributes. The kernel has already checked permissions."""

from __future__ import annotations

import errno
import os
import stat

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import acl, slices
from curve_storage.fs.metadata.partition import Partition, refuse
from curve_storage.fs.protocol.model import LARGEST_XATTR, LONGEST_NAME, MAX_XATTR_BYTES, XATTR_OVERHEAD, Inode
from curve_storage.fs.protocol.requests import InodeReply, SetAttributes, SetXattr


def set_attributes(partition: Partition, wanted: SetAttributes) -> InodeReply:
    """Change an inode's attributes. Returns EINPROGRESS if a truncation needs another step."""
    inode = partition.inode(wanted.node)
    partition.changed(inode, wanted.time)
    if wanted.size is not None:
        inode.mtime = wanted.time
        if not slices.resize(partition, inode, wanted.size):
            return InodeReply(errno.EINPROGRESS)
    if wanted.drop_setid:
        inode.mode = inode.mode_without_setid
    if wanted.mode is not None:
        inode.mode = stat.S_IFMT(inode.mode) | stat.S_IMODE(wanted.mode)
        if (access := xattr(partition, inode, acl.ACCESS)) is not None:
            _store(partition, inode, acl.ACCESS, acl.with_mode(access, inode.mode))
    inode.uid = inode.uid if wanted.uid is None else wanted.uid
    inode.gid = inode.gid if wanted.gid is None else wanted.gid
    inode.atime = inode.atime if wanted.atime is None else wanted.atime
    inode.mtime = inode.mtime if wanted.mtime is None else wanted.mtime
    return InodeReply(inode=inode)


def xattr(partition: Partition, inode: Inode, name: bytes) -> bytes | None:
    """Return the value of an extended attribute, or None if it does not exist."""
    return partition.get(keys.key(keys.XATTR, inode.node) + name) if inode.xattr_names else None


def xattr_names(partition: Partition, inode: Inode) -> list[bytes]:
    start = keys.key(keys.XATTR, inode.node)
    return [key[len(start) :] for key, _ in partition.below(start)] if inode.xattr_names else []


def set_xattr(partition: Partition, wanted: SetXattr) -> InodeReply:
    """Set or remove an extended attribute, and charge the change in size to the quotas."""
    inode, name, value = partition.inode(wanted.node), wanted.name, wanted.value
    if not 0 < len(name) <= LONGEST_NAME or b"\0" in name:
        refuse(errno.ERANGE)
    if value is not None and len(value) > LARGEST_XATTR:
        refuse(errno.E2BIG)
    there = xattr(partition, inode, name) is not None
    if name in (acl.ACCESS, acl.DEFAULT):
        value = _take_acl(inode, name, value, wanted.drop_setgid)
    elif there and wanted.flags & os.XATTR_CREATE:
        refuse(errno.EEXIST)
    elif not there and (value is None or wanted.flags & os.XATTR_REPLACE):
        refuse(errno.ENODATA)
    before = inode.charged_bytes
    _store(partition, inode, name, value)
    slices.charge(partition, inode, before)
    partition.changed(inode, wanted.time)
    return InodeReply(inode=inode)


def _take_acl(inode: Inode, name: bytes, value: bytes | None, drop_setgid: bool) -> bytes | None:
    """Apply an access ACL to the inode's mode, and return the value to store, or None if none is needed."""
    if value is None:
        return None
    permissions = acl.mode_of(value)
    if name == acl.DEFAULT:
        return value if inode.is_directory else refuse(errno.EACCES)
    inode.mode = inode.mode & ~0o777 & ~(stat.S_ISGID if drop_setgid else 0) | permissions
    return value if acl.says_more_than_a_mode(value) else None


def inherit(partition: Partition, parent: Inode, inode: Inode, umask: int) -> None:
    """Set the group and permissions of a new inode from its parent directory. See inode(7) and acl(5)."""
    if parent.mode & stat.S_ISGID:
        inode.gid = parent.gid
        if inode.is_directory:
            inode.mode |= stat.S_ISGID
    if stat.S_ISLNK(inode.mode):
        return
    default = xattr(partition, parent, acl.DEFAULT)
    if default is None:
        inode.mode &= ~(umask & 0o777)
        return
    inode.mode &= ~0o777 | acl.mode_of(default)
    if acl.says_more_than_a_mode(default):
        _store(partition, inode, acl.ACCESS, acl.with_mode(default, inode.mode))
    if inode.is_directory:
        _store(partition, inode, acl.DEFAULT, default)


def xattr_size(name: bytes, value: bytes | None) -> int:
    """Return the bytes that an extended attribute is charged, or 0 if it does not exist."""
    return 0 if value is None else len(name) + len(value) + XATTR_OVERHEAD


def _store(partition: Partition, inode: Inode, name: bytes, value: bytes | None) -> None:
    key = keys.key(keys.XATTR, inode.node) + name
    old = xattr(partition, inode, name)
    inode.xattr_names += (len(name) + 1) * ((value is not None) - (old is not None))
    inode.xattr_bytes += xattr_size(name, value) - xattr_size(name, old)
    if inode.xattr_names > LARGEST_XATTR or inode.xattr_bytes > MAX_XATTR_BYTES:
        refuse(errno.ENOSPC)
    if value is None:
        partition.delete(key)
    else:
        partition.put(key, value)
