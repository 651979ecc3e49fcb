"""Handlers for FUSE requests other than READ and WRITE.

`fuse.session` looks them up in HANDLERS. Each decodes the request, calls the `Operations` method that implements it,
and returns the encoded body of the reply. The formats in `abi` are the structs of <linux/fuse.h>.
"""

import errno
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from curve_storage.errors import NoSpace, NotFound, PermissionDenied
from curve_storage.fuse import abi
from curve_storage.fuse.ops import Attributes, DirectoryEntry, Operations
from curve_storage.fuse.request import Request

Handler = Callable[[Operations, Request, int, memoryview], Awaitable[bytes | int]]
"""Takes a request with its inode number and its body, and returns the body of the reply or an errno."""

_FSYNC_DATA_ONLY: Final = 1
_MAX_NAME_BYTES: Final = 255


def errno_for(error: BaseException) -> int:
    """Return the errno to report to the application for an exception. Re-raise anything that is not an `Exception`."""
    if isinstance(error, OSError):
        return error.errno or errno.EIO
    if isinstance(error, NoSpace):
        return errno.ENOSPC
    if isinstance(error, NotFound):
        return errno.ENOENT
    if isinstance(error, PermissionDenied):
        return errno.EPERM
    if isinstance(error, Exception):
        return errno.EIO
    raise error


def encode_attributes(attributes: Attributes) -> bytes:
    """Encode `attributes` as a struct fuse_attr. Its one time serves as the atime, the mtime and the ctime."""
    seconds = int(attributes.time)
    nanoseconds = int((attributes.time - seconds) * 1e9)
    blocks = -(-attributes.size // 512)
    return abi.ATTR.pack(
        attributes.inode, attributes.size, blocks, seconds, seconds, seconds, nanoseconds, nanoseconds, nanoseconds,
        attributes.mode, attributes.links, attributes.uid, attributes.gid, 0, attributes.block_size, 0,
    )  # fmt: skip


def encode_entries(entries: Sequence[DirectoryEntry], offset: int, limit: int) -> bytes:
    """Encode as many whole directory entries as fit in `limit` bytes. `offset` is the index of the first entry."""
    out = bytearray()
    for index, entry in enumerate(entries, offset + 1):
        # Each record has the index of the next entry, and the file type, which is the top four bits of the mode.
        record = abi.DIRENT.pack(entry.inode, index, len(entry.name), entry.mode >> 12) + entry.name
        record += bytes(-len(record) % 8)
        if len(out) + len(record) > limit:
            break
        out += record
    return bytes(out)


def _attribute_reply(ops: Operations, attributes: Attributes) -> bytes:
    return abi.ATTR_OUT_HEAD.pack(ops.caching.attributes, 0, 0) + encode_attributes(attributes)


async def _lookup(ops: Operations, request: Request, ino: int, body: memoryview) -> bytes:
    attributes = await ops.lookup(request, ino, bytes(body).partition(b"\0")[0])
    caching = ops.caching
    head = abi.ENTRY_OUT_HEAD.pack(attributes.inode, 0, caching.entry, caching.attributes, 0, 0)
    return head + encode_attributes(attributes)


async def _getattr(ops: Operations, request: Request, ino: int, body: memoryview) -> bytes:
    return _attribute_reply(ops, await ops.getattr(request, ino))


async def _setattr(ops: Operations, request: Request, ino: int, body: memoryview) -> bytes:
    valid, _, _handle, size, _lock_owner, _atime, mtime, _ctime, *rest = abi.SETATTR_IN.unpack_from(body)
    _atime_ns, _mtime_ns, _ctime_ns, mode, _, uid, gid, _ = rest
    requested = Attributes(inode=ino, mode=mode, size=size, uid=uid, gid=gid, time=float(mtime))
    return _attribute_reply(ops, await ops.setattr(request, ino, abi.SetAttr(valid), requested))


async def _open(ops: Operations, request: Request, ino: int, body: memoryview) -> bytes:
    opened = await ops.open(request, ino, abi.OPEN_IN.unpack_from(body)[0])
    return abi.OPEN_OUT.pack(opened.handle, opened.flags, 0)


async def _opendir(ops: Operations, request: Request, ino: int, body: memoryview) -> bytes:
    return abi.OPEN_OUT.pack(0, 0, 0)


async def _readdir(ops: Operations, request: Request, ino: int, body: memoryview) -> bytes:
    _handle, offset, size = abi.IO_IN_START.unpack_from(body)
    return encode_entries(await ops.readdir(request, ino, offset), offset, size)


async def _fsync(ops: Operations, request: Request, ino: int, body: memoryview) -> bytes:
    handle, flags, _ = abi.FSYNC_IN.unpack_from(body)
    await ops.fsync(request, ino, handle, bool(flags & _FSYNC_DATA_ONLY))
    return b""


async def _release(ops: Operations, request: Request, ino: int, body: memoryview) -> bytes:
    await ops.release(request, ino, abi.RELEASE_IN.unpack_from(body)[0])
    return b""


async def _fallocate(ops: Operations, request: Request, ino: int, body: memoryview) -> bytes:
    handle, offset, length, mode, _ = abi.FALLOCATE_IN.unpack_from(body)
    await ops.fallocate(request, ino, handle, offset, length, abi.Fallocate(mode))
    return b""


async def _statfs(ops: Operations, request: Request, ino: int, body: memoryview) -> bytes:
    space = await ops.statfs(request, ino)
    return abi.STATFS_OUT.pack(
        space.blocks, space.free, space.free, space.files, space.files_free, space.block_size, _MAX_NAME_BYTES,
        space.block_size, 0,
    )  # fmt: skip


async def _reply_empty(ops: Operations, request: Request, ino: int, body: memoryview) -> bytes:
    return b""


HANDLERS: dict[int, Handler] = {
    abi.Opcode.LOOKUP: _lookup,
    abi.Opcode.GETATTR: _getattr,
    abi.Opcode.SETATTR: _setattr,
    abi.Opcode.OPEN: _open,
    abi.Opcode.OPENDIR: _opendir,
    abi.Opcode.READDIR: _readdir,
    abi.Opcode.FSYNC: _fsync,
    abi.Opcode.FSYNCDIR: _reply_empty,
    abi.Opcode.RELEASE: _release,
    abi.Opcode.RELEASEDIR: _reply_empty,
    abi.Opcode.FALLOCATE: _fallocate,
    abi.Opcode.STATFS: _statfs,
    abi.Opcode.DESTROY: _reply_empty,
}

# Only these requests are cancelled when the kernel interrupts them. All others run to completion, because an abandoned
# write or discard could still be applied after a later one.
INTERRUPTIBLE: Final = frozenset(
    {abi.Opcode.READ, abi.Opcode.LOOKUP, abi.Opcode.GETATTR, abi.Opcode.READDIR, abi.Opcode.STATFS}
    | {abi.Opcode.OPENDIR, abi.Opcode.READDIRPLUS, abi.Opcode.GETXATTR, abi.Opcode.SETLKW}
)
