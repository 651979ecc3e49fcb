"""The interface a file system implements to be served by a FUSE session.

Methods are coroutines and raise OSError with an errno, or a CurveError. Names are bytes, offsets and sizes bytes,
times seconds. Every method not overridden answers ENOSYS, which the kernel remembers and asks no more.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Awaitable, Callable, Container, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NoReturn

from curve_storage.fuse import abi
from curve_storage.fuse.handshake import WANTED
from curve_storage.fuse.request import Request

Buffer = bytes | bytearray | memoryview
Done = Callable[[Buffer, BaseException | None], None]
"""Called once, in a later turn of the event loop: with the data read (empty after a write) and None, or the error."""


@dataclass(frozen=True, slots=True)
class Attributes:
    inode: int
    mode: int  # type and permissions, as st_mode
    size: int = 0
    links: int = 1
    uid: int = 0
    gid: int = 0
    time: float = 0.0  # of last access, modification and change alike
    block_size: int = 4096

    @property
    def is_directory(self) -> bool:
        return stat.S_ISDIR(self.mode)


@dataclass(frozen=True, slots=True)
class Caching:
    """How long the kernel may keep an answer, in whole seconds."""

    entry: int = 0
    attributes: int = 0


@dataclass(frozen=True, slots=True)
class Opened:
    handle: int = 0
    flags: int = 0  # of abi.Open


@dataclass(frozen=True, slots=True)
class DirectoryEntry:
    name: bytes
    inode: int
    mode: int


@dataclass(frozen=True, slots=True)
class FilesystemSpace:
    blocks: int
    free: int
    block_size: int = 4096
    files: int = 0
    files_free: int = 0


def _unsupported() -> NoReturn:
    raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))


class Operations:
    """wanted: flags of INIT. handlers: for requests that it decodes itself, in place of the methods below: by opcode
    what is called with this object, the request, its node and its body, and returns the body of the reply, or
    an errno that is no trouble: that is cheaper than to raise it."""

    caching = Caching()
    errands = False
    """Its methods may run as errands (`curve_storage.aio.eager`), and need no task from their start."""
    patience = 0.0
    """Seconds from its start in which no signal breaks a request off, but for the wait for a lock. The kernel tells of
    every signal that is handled, SA_RESTART or not, and programs do not expect EINTR of stat(2) or read(2)."""
    wanted: int = WANTED
    ordinary: Container[int] = (errno.ENOSYS, errno.ENOENT, errno.EINTR)
    """Errors that are neither counted nor logged."""
    handlers: Mapping[int, Callable[[Any, Request, int, memoryview], Awaitable[bytes | int]]] = {}

    async def lookup(self, request: Request, parent: int, name: bytes) -> Attributes:
        _unsupported()

    async def getattr(self, request: Request, inode: int) -> Attributes:
        _unsupported()

    async def setattr(self, request: Request, inode: int, valid: abi.SetAttr, wanted: Attributes) -> Attributes:
        _unsupported()

    async def open(self, request: Request, inode: int, flags: int) -> Opened:
        _unsupported()

    async def read(self, request: Request, inode: int, handle: int, offset: int, size: int) -> Buffer:
        """At most `size` bytes; fewer only at the end of the file."""
        _unsupported()

    async def write(self, request: Request, inode: int, handle: int, offset: int, data: memoryview) -> int:
        """`data` is valid only until this returns. The number of bytes written."""
        _unsupported()

    def start_read(self, inode: int, handle: int, offset: int, size: int, done: Done) -> bool:
        """A way without a task for reads that need nothing special: they begin with the next `push`. False: nothing was
        begun, `read` is called."""
        return False

    def start_write(self, inode: int, handle: int, offset: int, data: memoryview, done: Done) -> bool:
        """The same for writes: `done` means that all of `data` was written."""
        return False

    def push(self) -> None:
        """The requests that were here have been started, or many of them: they begin."""

    async def flush(self, request: Request, inode: int, handle: int) -> None:
        """A descriptor of the open file was closed."""
        _unsupported()

    async def fsync(self, request: Request, inode: int, handle: int, data_only: bool) -> None:
        _unsupported()

    async def fallocate(
        self, request: Request, inode: int, handle: int, offset: int, length: int, mode: abi.Fallocate
    ) -> None:
        _unsupported()

    async def release(self, request: Request, inode: int, handle: int) -> None:
        """The last descriptor of the open file is gone."""

    async def readdir(self, request: Request, inode: int, offset: int) -> Sequence[DirectoryEntry]:
        """Entries from the `offset`-th on."""
        _unsupported()

    async def statfs(self, request: Request, inode: int) -> FilesystemSpace:
        _unsupported()

    def forget(self, inode: int, lookups: int) -> None:
        """The kernel dropped this many lookups of the inode. A hint, no account: what a process before this one has
        read is never repeated."""
