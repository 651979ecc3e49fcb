"""Operations on owner, mode, timestamps and extended attributes. The kernel has already checked permissions.

A `Partition` buffers the changes of one request, including those made to its inodes in place. `fail` discards them all,
so a check may come after a change. A reply with EINPROGRESS keeps them.
"""

import errno
import os
import stat
from typing import Final

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import acl, content, file_charges
from curve_storage.fs.metadata.partition import Partition, fail
from curve_storage.fs.protocol.model import MAX_NAME_LENGTH, MAX_XATTR_BYTES, MAX_XATTR_SIZE, XATTR_OVERHEAD, Inode
from curve_storage.fs.protocol.requests.attributes import SetAttributes, SetXattr
from curve_storage.fs.protocol.requests.base import InodeReply
from curve_storage.units import KiB

_MAX_SMALL_XATTR_LIST_SIZE: Final = 256
"""The most bytes of names that `read_small_xattrs` returns."""
_MAX_SMALL_XATTR_VALUE_BYTES: Final = 16 * KiB
"""The most bytes of values that `read_small_xattrs` returns."""


def set_attributes(partition: Partition, request: SetAttributes) -> InodeReply:
    """Change an inode's mode, owner, size or times.

    Replies with EINPROGRESS if a large truncation is incomplete, and the client must repeat the command.
    """
    inode = partition.inode(request.ino)
    ownership = inode.ownership
    partition.mark_changed(inode, request.time)
    if request.size is not None:
        inode.mtime = request.time
        if not content.resize(partition, inode, request.size):
            return InodeReply(errno.EINPROGRESS)
    if request.drop_setid:
        inode.mode = inode.mode_without_setid
    if request.mode is not None:
        inode.mode = stat.S_IFMT(inode.mode) | stat.S_IMODE(request.mode)
        # The access control list (ACL) repeats the permission bits, so it must change with them. Its size stays the
        # same, so there is nothing to charge.
        if (access := get_xattr(partition, inode, acl.ACCESS)) is not None:
            store_xattr(partition, inode, acl.ACCESS, acl.with_mode(access, inode.mode))
    inode.uid = inode.uid if request.uid is None else request.uid
    inode.gid = inode.gid if request.gid is None else request.gid
    inode.atime = inode.atime if request.atime is None else request.atime
    inode.mtime = inode.mtime if request.mtime is None else request.mtime
    if inode.ownership != ownership:
        partition.stale_names.add(inode.ino)
    return InodeReply(inode=inode)


def get_xattr(partition: Partition, inode: Inode, name: bytes) -> bytes | None:
    """Return the value of an extended attribute, or None if it does not exist."""
    return partition.get(keys.key(keys.XATTR, inode.ino) + name) if inode.xattr_list_size else None


def list_xattrs(partition: Partition, inode: Inode) -> list[bytes]:
    start = keys.key(keys.XATTR, inode.ino)
    return [key[len(start) :] for key, _ in partition.scan_prefix(start)] if inode.xattr_list_size else []


def read_small_xattrs(partition: Partition, inode: Inode) -> dict[bytes, bytes] | None:
    """Return all extended attributes of an inode, or None if they are too large to be sent along with it."""
    if inode.xattr_list_size > _MAX_SMALL_XATTR_LIST_SIZE:
        return None
    found = {name: get_xattr(partition, inode, name) or b"" for name in list_xattrs(partition, inode)}
    return found if sum(map(len, found.values())) <= _MAX_SMALL_XATTR_VALUE_BYTES else None


def set_xattr(partition: Partition, request: SetXattr) -> InodeReply:
    """Set or remove an extended attribute, and charge the change in size to the quotas."""
    inode = partition.inode(request.ino)
    name = request.name
    value = request.value
    if not 0 < len(name) <= MAX_NAME_LENGTH or b"\0" in name:
        fail(errno.ERANGE)
    if value is not None and len(value) > MAX_XATTR_SIZE:
        fail(errno.E2BIG)
    exists = get_xattr(partition, inode, name) is not None
    # As in Linux, an access control list (ACL) ignores the flags, and removing one that is absent succeeds.
    if name in (acl.ACCESS, acl.DEFAULT):
        ownership = inode.ownership
        value = _apply_acl(inode, name, value, request.drop_setgid)
        if inode.ownership != ownership:
            partition.stale_names.add(inode.ino)
    elif exists and request.flags & os.XATTR_CREATE:
        fail(errno.EEXIST)
    elif not exists and (value is None or request.flags & os.XATTR_REPLACE):
        fail(errno.ENODATA)
    before = inode.charged_bytes
    store_xattr(partition, inode, name, value)
    file_charges.charge(partition, inode, before)
    partition.mark_changed(inode, request.time)
    return InodeReply(inode=inode)


def _apply_acl(inode: Inode, name: bytes, value: bytes | None, drop_setgid: bool) -> bytes | None:
    """Apply an access ACL to the inode's mode, and return the value to store, or None if none is needed."""
    if value is None:
        return None
    permissions = acl.mode_of(value)
    if name == acl.DEFAULT:
        return value if inode.is_directory else fail(errno.EACCES)
    inode.mode = (inode.mode & ~0o777) | permissions
    if drop_setgid:
        inode.mode &= ~stat.S_ISGID
    # An ACL that is not extended says no more than the mode does, so it is not stored.
    return value if acl.is_extended(value) else None


def inherit(partition: Partition, parent: Inode, inode: Inode, umask: int) -> None:
    """Set the group and permissions of a new inode from its parent directory. See inode(7) and acl(5).

    The caller charges the quotas for the new inode, including the ACLs that it gets here.
    """
    if parent.mode & stat.S_ISGID:
        inode.gid = parent.gid
        if inode.is_directory:
            inode.mode |= stat.S_ISGID
    if stat.S_ISLNK(inode.mode):
        return
    default = get_xattr(partition, parent, acl.DEFAULT)
    if default is None:
        inode.mode &= ~(umask & 0o777)
        return
    # A default ACL takes the place of the umask: it clears the permission bits that it does not grant.
    inode.mode &= ~0o777 | acl.mode_of(default)
    if acl.is_extended(default):
        store_xattr(partition, inode, acl.ACCESS, acl.with_mode(default, inode.mode))
    if inode.is_directory:
        store_xattr(partition, inode, acl.DEFAULT, default)


def xattr_size(name: bytes, value: bytes | None) -> int:
    """Return the bytes of quota that an extended attribute uses, or 0 if `value` is None."""
    return 0 if value is None else len(name) + len(value) + XATTR_OVERHEAD


def store_xattr(partition: Partition, inode: Inode, name: bytes, value: bytes | None) -> None:
    """Set or remove an extended attribute without charging the quotas. Fails with ENOSPC if there are too many."""
    key = keys.key(keys.XATTR, inode.ino) + name
    old = get_xattr(partition, inode, name)
    # listxattr(2) ends each name with a zero byte.
    if old is None and value is not None:
        inode.xattr_list_size += len(name) + 1
    elif old is not None and value is None:
        inode.xattr_list_size -= len(name) + 1
    inode.xattr_bytes += xattr_size(name, value) - xattr_size(name, old)
    if inode.xattr_list_size > MAX_XATTR_SIZE or inode.xattr_bytes > MAX_XATTR_BYTES:
        fail(errno.ENOSPC)
    if value is None:
        # The partition skips the space accounting of an inode without content or attributes, assuming that it used no
        # space before either. That is wrong if this was its last attribute, so the flag disables the shortcut.
        partition.removes_xattrs = True
        partition.delete(key)
    else:
        partition.put(key, value)
