"""The interface that a file system implements in order to be served by a `FuseSession`.

Operations are coroutines that raise OSError with an errno, or a CurveError. Names are `bytes`, offsets and sizes are in
bytes, and times are in seconds. Most operations fail with ENOSYS unless they are overridden; the kernel remembers that
and stops sending the request.
"""

import errno
import os
from collections.abc import Awaitable, Callable, Container, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NoReturn

from curve_storage.fuse import abi
from curve_storage.fuse.handshake import DEFAULT_INIT_FLAGS
from curve_storage.fuse.request import Request
from curve_storage.fuse.statistics import SessionStatistics

Buffer = bytes | bytearray | memoryview
CompletionCallback = Callable[[Buffer, BaseException | None], None]
"""The completion callback of a fast-path request. It is called once, in a later iteration of the event loop.

Its arguments are the data that was read (empty for a write) and the error, which is None on success.
"""


@dataclass(frozen=True, slots=True)
class Attributes:
    """The attributes of an inode, as stat(2) reports them."""

    inode: int
    # The file type and permissions, as in `st_mode`.
    mode: int
    size: int = 0
    links: int = 1
    uid: int = 0
    gid: int = 0
    # Reported as the access, modification and change time.
    time: float = 0.0
    block_size: int = 4096


@dataclass(frozen=True, slots=True)
class CacheTimeouts:
    """How many seconds the kernel may cache directory entries and attributes."""

    entry: int = 0
    attributes: int = 0


@dataclass(frozen=True, slots=True)
class OpenResult:
    """The result of opening a file: a file handle and a combination of `abi.Open` flags."""

    handle: int = 0
    flags: int = 0


@dataclass(frozen=True, slots=True)
class DirectoryEntry:
    """One entry of a directory listing. Only the file type bits of `mode` are used."""

    name: bytes
    inode: int
    mode: int


@dataclass(frozen=True, slots=True)
class FilesystemSpace:
    """The block and inode counts that statfs(2) reports."""

    blocks: int
    free: int
    block_size: int = 4096
    files: int = 0
    files_free: int = 0


def _unsupported() -> NoReturn:
    raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))


class Operations:
    """The base class of FUSE file systems, with one method for each kind of request.

    Attributes:
        init_flags: The capabilities to request in INIT.
        handlers: Handlers by opcode, for requests that the file system decodes itself instead of using the methods
            below. A handler receives this object, the request, the inode number and the request body. It returns the
            body of the reply, or the errno of an expected failure, which is cheaper than raising it.
    """

    caching = CacheTimeouts()
    run_eagerly = False
    """Whether operations may run as eager coroutines (`curve_storage.aio.eager`), which start without a task."""
    max_extra_slabs = 0
    """How many request buffers may be added when blocked writes hold all of them and keep other requests out."""
    interrupt_delay = 0.0
    """Seconds after a request starts during which a signal does not cancel it, unless it is waiting for a lock.

    The kernel sends INTERRUPT for every handled signal, even with SA_RESTART, and programs do not expect EINTR from
    stat(2) or read(2).
    """
    init_flags: int = DEFAULT_INIT_FLAGS
    expected_errnos: Container[int] = (errno.ENOSYS, errno.ENOENT, errno.EINTR)
    """The errno values that occur in normal operation and are neither counted nor logged."""
    handlers: Mapping[int, Callable[[Any, Request, int, memoryview], Awaitable[bytes | int]]] = {}

    def statistics_for(self, inode: int) -> SessionStatistics | None:
        """Return the statistics of the subtree that contains an inode, if its requests are also counted there."""
        return None

    async def lookup(self, request: Request, parent: int, name: bytes) -> Attributes:
        _unsupported()

    async def getattr(self, request: Request, inode: int) -> Attributes:
        _unsupported()

    async def setattr(self, request: Request, inode: int, valid: abi.SetAttr, requested: Attributes) -> Attributes:
        _unsupported()

    async def open(self, request: Request, inode: int, flags: int) -> OpenResult:
        _unsupported()

    async def read(self, request: Request, inode: int, handle: int, offset: int, size: int) -> Buffer:
        """Read up to `size` bytes at `offset`. Return fewer only at the end of the file."""
        _unsupported()

    async def write(self, request: Request, inode: int, handle: int, offset: int, data: memoryview) -> int:
        """Write `data` at `offset` and return the number of bytes written. `data` is valid only during the call."""
        _unsupported()

    def start_read(self, inode: int, handle: int, offset: int, size: int, done: CompletionCallback) -> bool:
        """Queue a read on the fast path, which calls `done` on completion instead of running an asyncio task.

        The read is submitted by the next call to `submit`. Return False if the request does not qualify, in which case
        the session calls `read`.
        """
        return False

    def start_write(self, inode: int, handle: int, offset: int, data: memoryview, done: CompletionCallback) -> bool:
        """Queue a write on the fast path, which calls `done` on completion instead of running an asyncio task.

        Success means that all of `data` was written. Return False to have the session call `write` instead.
        """
        return False

    def submit(self) -> None:
        """Submit the reads and writes that `start_read` and `start_write` have queued.

        The session calls this after each batch of requests that it reads from the kernel.
        """

    async def fsync(self, request: Request, inode: int, handle: int, data_only: bool) -> None:
        _unsupported()

    async def fallocate(
        self, request: Request, inode: int, handle: int, offset: int, length: int, mode: abi.Fallocate
    ) -> None:
        _unsupported()

    async def release(self, request: Request, inode: int, handle: int) -> None:
        """Handle the closing of the last file descriptor of an open file."""

    async def readdir(self, request: Request, inode: int, offset: int) -> Sequence[DirectoryEntry]:
        """Return the directory's entries, starting at index `offset`."""
        _unsupported()

    async def statfs(self, request: Request, inode: int) -> FilesystemSpace:
        _unsupported()

    def forget(self, inode: int, lookups: int) -> None:
        """Handle the kernel dropping `lookups` references to an inode.

        Treat this as a hint, not as an exact count: the kernel does not resend FORGET requests that a previous process
        read.
        """
