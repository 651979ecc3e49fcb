"""Answer the kernel's requests for extended attributes, which include access control lists (ACLs).

Two kinds of names are commands to the mount, and are not stored as attributes:

- `curve` reads a name that starts with WARMUP_PREFIX to make the mount fill its disk cache.
- The CSI driver sets EXCLUSIVE_XATTR on a directory to acquire exclusive access to it. Reading the attribute describes
  the holder, and removing it releases the access.
"""

import errno
import os
from collections.abc import Awaitable, Callable
from typing import Final

from curve_storage.fs.client import exclusive_access
from curve_storage.fs.client.cache.warmer import CacheWarmer
from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.mount import callers
from curve_storage.fs.mount.kernel_cache import KernelCache
from curve_storage.fs.protocol.requests.attributes import SetXattr
from curve_storage.fs.protocol.requests.exclusive_access import XATTR as EXCLUSIVE_XATTR
from curve_storage.fs.protocol.warmup import XATTR_PREFIX as WARMUP_PREFIX
from curve_storage.fuse import abi
from curve_storage.fuse.request import Request

_NAMESPACES: Final = (b"user.", b"trusted.", b"security.", b"system.posix_acl_")
_SELINUX_LABEL: Final = b"security.selinux"
"""Not supported, because a FUSE mount has one label for all files. `ls -l` then stops requesting it per file."""
_ACL_PREFIX: Final = b"system.posix_acl_"


class XattrOperations:
    """The handlers of GETXATTR, LISTXATTR, SETXATTR and REMOVEXATTR.

    Attributes:
        has_extended_header: Whether the kernel has agreed to SETXATTR_EXT, which adds flags to each SETXATTR.
        on_exclusive_access_refused: Awaited with the inode number of a directory that another mount has acquired.
    """

    def __init__(self, files: Filesystem, cache: KernelCache) -> None:
        self.has_extended_header = False
        self.on_exclusive_access_refused: Callable[[int], Awaitable[None]] | None = None
        self._files = files
        self._cache = cache
        self._warmer = None if files.cache is None else CacheWarmer(files.cache, files.metadata, files.objects)

    async def getxattr(self, request: Request, ino: int, body: memoryview) -> bytes | int:
        name = _xattr_name(body, abi.XATTR_SIZE.size)
        if self._warmer is not None and name.startswith(WARMUP_PREFIX):
            return _xattr_reply(await self._warmer.serve(ino, name), body)
        if name == EXCLUSIVE_XATTR:
            return _xattr_reply(await exclusive_access.describe_holder(self._files, ino), body)
        if self._cache.has_no_xattrs(ino):
            return errno.ENODATA
        # The kernel caches an ACL, or its absence. Record that before the query too, so that an invalidation that
        # arrives meanwhile is passed on to the kernel.
        if is_acl := name.startswith(_ACL_PREFIX):
            self._cache.on_acl_requested(ino, exists=False)
        value = await self._files.get_xattr(ino, name)
        if is_acl:
            self._cache.on_acl_requested(ino, exists=value is not None)
        return errno.ENODATA if value is None else _xattr_reply(value, body)

    async def listxattr(self, request: Request, ino: int, body: memoryview) -> bytes:
        if self._cache.has_no_xattrs(ino):
            return _xattr_reply(b"", body)
        listed = await self._files.get_xattr(ino, None) or b""
        # Each name ends with a zero byte.
        public = b"".join([name + b"\0" for name in listed.split(b"\0")[:-1] if not name.startswith(b"trusted.")])
        is_all_visible = public == listed or callers.identify(request).sees_trusted_attributes
        return _xattr_reply(listed if is_all_visible else public, body)

    async def setxattr(self, request: Request, ino: int, body: memoryview) -> bytes:
        # The body has a header, an extension if that was negotiated, the name and the value.
        size, flags = abi.SETXATTR_IN.unpack_from(body)
        name_start = abi.SETXATTR_IN.size
        extended_flags = 0
        if self.has_extended_header:
            extended_flags = abi.SETXATTR_IN_EXT.unpack_from(body, name_start)[0]
            name_start += abi.SETXATTR_IN_EXT.size
        value = bytes(body[len(body) - size :])
        drop_setgid = bool(extended_flags & abi.SETXATTR_ACL_KILL_SGID)
        command = SetXattr(ino, _xattr_name(body, name_start), value, self._files.now(), flags, drop_setgid)
        if command.name.startswith(WARMUP_PREFIX):
            raise OSError(errno.EPERM, os.strerror(errno.EPERM))
        if command.name == EXCLUSIVE_XATTR:
            await self._acquire_exclusive_access(ino, value)
            return b""
        try:
            await self._files.change_inode(ino, command, request.fuse_request_id)
        finally:
            self._cache.on_xattr_set(ino)
        return b""

    async def _acquire_exclusive_access(self, ino: int, node: bytes) -> None:
        if not await exclusive_access.try_acquire(self._files, ino, node):
            if self.on_exclusive_access_refused is not None:
                await self.on_exclusive_access_refused(ino)
            raise OSError(errno.EBUSY, os.strerror(errno.EBUSY))

    async def removexattr(self, request: Request, ino: int, body: memoryview) -> bytes:
        command = SetXattr(ino, _xattr_name(body, 0), None, self._files.now())
        if command.name == EXCLUSIVE_XATTR:
            await exclusive_access.release(self._files, ino)
        else:
            await self._files.change_inode(ino, command, request.fuse_request_id)
        return b""


def _xattr_name(body: memoryview, start: int) -> bytes:
    """Decode an attribute name. Other namespaces are refused, because the kernel checks no permissions for them."""
    name = bytes(body[start : start + 256]).partition(b"\0")[0]
    if not name.startswith(_NAMESPACES) or name == _SELINUX_LABEL:
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))
    return name


def _xattr_reply(value: bytes, body: memoryview) -> bytes:
    """Return the value, or only its size if the caller's buffer size is 0, as getxattr(2) specifies."""
    buffer_size = abi.XATTR_SIZE.unpack_from(body)[0]
    if not buffer_size:
        return abi.XATTR_SIZE.pack(len(value), 0)
    if len(value) > buffer_size:
        raise OSError(errno.ERANGE, os.strerror(errno.ERANGE))
    return value
