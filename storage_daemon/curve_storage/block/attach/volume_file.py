"""A FUSE file system that presents a volume as a single file, `volume`, to be used by a loop device.

Only root can access it. Reads and writes use direct I/O and run in parallel; caching happens in the loop device above.
"""

import errno
import os
import stat
from collections.abc import Sequence
from typing import Final

from curve_storage.block.attach.device import BlockDevice
from curve_storage.fuse import abi
from curve_storage.fuse.ops import (
    Attributes,
    Buffer,
    CacheTimeouts,
    CompletionCallback,
    DirectoryEntry,
    FilesystemSpace,
    OpenResult,
    Operations,
)
from curve_storage.fuse.request import Request
from curve_storage.units import BLOCK_SIZE

FILE_NAME: Final = "volume"
FILE_INODE: Final = 2

_NAME: Final = FILE_NAME.encode()
_ROOT: Final = Attributes(inode=abi.ROOT_INODE, mode=stat.S_IFDIR | 0o500, links=2)
_OPENED: Final = OpenResult(flags=abi.Open.DIRECT_IO | abi.Open.NOFLUSH | abi.Open.PARALLEL_DIRECT_WRITES)
"""The FUSE reply to every open of the volume file: direct I/O, parallel writes, and no FLUSH request on close.

NOFLUSH is safe because acknowledged writes are already durable. It is also necessary: a new process closes the
descriptors it inherited before it starts, and if that waited for the volume's data process, a replacement for that
process could never start. Kernels without NOFLUSH stop sending FLUSH after the first ENOSYS reply.
"""
_DISCARDING: Final = (abi.Fallocate.PUNCH_HOLE, abi.Fallocate.ZERO_RANGE)


class VolumeFile(Operations):
    """The FUSE operations that serve one `BlockDevice`.

    Attributes can be cached for a long time, because the size changes only through `update_size`, after which the
    caller invalidates the kernel's cache. Caching also lets stat(2) succeed while no process is serving the file.
    """

    caching = CacheTimeouts(entry=86400, attributes=86400)

    def __init__(self, device: BlockDevice) -> None:
        self._device = device
        self._read = device.read
        self._write = device.write
        self._size = device.size
        self._mode = stat.S_IFREG | (0o400 if device.read_only else 0o600)

    def update_size(self) -> None:
        """Set the size that the FUSE file reports to the block device's current size, after the volume was expanded."""
        self._size = self._device.size

    def _attributes(self) -> Attributes:
        return Attributes(inode=FILE_INODE, mode=self._mode, size=self._size)

    async def lookup(self, request: Request, parent: int, name: bytes) -> Attributes:
        if parent != abi.ROOT_INODE or name != _NAME:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
        return self._attributes()

    async def getattr(self, request: Request, inode: int) -> Attributes:
        return _ROOT if inode == abi.ROOT_INODE else self._attributes()

    async def setattr(self, request: Request, inode: int, valid: abi.SetAttr, requested: Attributes) -> Attributes:
        if valid & abi.SetAttr.SIZE and requested.size != self._size:
            raise PermissionError(
                errno.EPERM, "a volume cannot be resized by truncating its file; expand the volume instead"
            )
        return await self.getattr(request, inode)

    async def open(self, request: Request, inode: int, flags: int) -> OpenResult:
        if self._device.read_only and flags & os.O_ACCMODE != os.O_RDONLY:
            raise OSError(errno.EROFS, os.strerror(errno.EROFS))
        return _OPENED

    async def read(self, request: Request, inode: int, handle: int, offset: int, size: int) -> Buffer:
        if offset + size > self._size:
            size = max(0, self._size - offset)
            if size == 0:
                return b""
        return await self._read(offset, size)

    async def write(self, request: Request, inode: int, handle: int, offset: int, data: memoryview) -> int:
        if offset + len(data) > self._size:
            raise OSError(errno.ENOSPC, "beyond the end of the volume")
        await self._write(offset, data)
        return len(data)

    def start_read(self, inode: int, handle: int, offset: int, size: int, done: CompletionCallback) -> bool:
        # This and `start_write` queue a small request until `submit`, without a task. If they return False, the request
        # goes to `read` or `write`, which also handle the end of the volume.
        return offset + size <= self._size and self._device.start_read(offset, size, done)

    def start_write(self, inode: int, handle: int, offset: int, data: memoryview, done: CompletionCallback) -> bool:
        return offset + len(data) <= self._size and self._device.start_write(offset, data, done)

    def submit(self) -> None:
        self._device.submit()

    async def fsync(self, request: Request, inode: int, handle: int, data_only: bool) -> None:
        """Flush the device, or fail with ENOSYS if its writes are always durable.

        The kernel treats ENOSYS as success and stops sending FSYNC for this mount. The loop device is deliberately left
        in "write back" mode: since Linux 6.11, "write through" persists after the device is unbound, and the flushes of
        its next user would be dropped.
        """
        if self._device.flushed:
            raise OSError(errno.ENOSYS, "nothing is ever left to flush")
        await self._device.flush()

    async def fallocate(
        self, request: Request, inode: int, handle: int, offset: int, length: int, mode: abi.Fallocate
    ) -> None:
        if offset + length > self._size:
            raise OSError(errno.ENOSPC, "beyond the end of the volume")
        if any(mode & kind for kind in _DISCARDING):
            await self._device.discard(offset, length)
        # Compare as integers, so that bits unknown to the enum are rejected too.
        elif int(mode) & ~int(abi.Fallocate.KEEP_SIZE):
            raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))

    async def readdir(self, request: Request, inode: int, offset: int) -> Sequence[DirectoryEntry]:
        entries = [
            DirectoryEntry(b".", abi.ROOT_INODE, stat.S_IFDIR),
            DirectoryEntry(b"..", abi.ROOT_INODE, stat.S_IFDIR),
            DirectoryEntry(_NAME, FILE_INODE, stat.S_IFREG),
        ]
        return entries[offset:]

    async def statfs(self, request: Request, inode: int) -> FilesystemSpace:
        return FilesystemSpace(blocks=self._size // BLOCK_SIZE, free=0, files=1)
