"""Decode the kernel's requests for file locks, from both fcntl(2) and flock(2), and pass them to `LockManager`."""

import errno
import fcntl
import os
from collections.abc import Callable

from msgspec.structs import replace

from curve_storage.fs.client.locks import LockManager, run_uninterrupted
from curve_storage.fs.protocol.model import FileLock
from curve_storage.fs.protocol.requests.locks import DATABASE_IN_USE
from curve_storage.fuse import abi


class LockOperations:
    """The handlers of GETLK, SETLK and SETLKW.

    Attributes:
        on_database_refused: Called with the inode number of a database that another mount is using, or its lock file.
    """

    def __init__(self, locks: LockManager) -> None:
        self._locks = locks
        self.on_database_refused: Callable[[int], None] = lambda _ino: None

    def _decode(self, body: memoryview) -> tuple[int, int, FileLock]:
        """Decode a lock request into the handle, the lock type and the lock."""
        handle, owner, start, last, kind, pid, flags, _ = abi.LK_IN.unpack_from(body)
        is_exclusive = kind == fcntl.F_WRLCK
        is_flock = bool(flags & abi.LK_FLOCK)
        return handle, kind, FileLock(self._locks.session, owner, start, last, is_exclusive, is_flock, pid)

    async def getlk(self, ino: int, body: memoryview) -> bytes:
        """Return a lock that conflicts with the one in the request, or F_UNLCK if there is none."""
        _, _, wanted = self._decode(body)
        try:
            conflict = await self._locks.find_conflict(ino, wanted)
        except OSError as error:
            if error.errno != DATABASE_IN_USE:
                raise
            self.on_database_refused(ino)
            # After seeing a shared lock, SQLite would not rebuild the lock file, even if the holder failed just then.
            conflict = replace(wanted, session=0, exclusive=True)
        if conflict is None:
            return abi.LK_OUT.pack(0, 0, fcntl.F_UNLCK, 0)
        # The PID of a process on another node would mean nothing here.
        pid = conflict.pid if conflict.session == self._locks.session else 0
        kind = fcntl.F_WRLCK if conflict.exclusive else fcntl.F_RDLCK
        return abi.LK_OUT.pack(conflict.start, conflict.last, kind, pid)

    async def setlk(self, ino: int, body: memoryview, wait: bool) -> bytes:
        """Acquire or release a lock, for SETLK or, with `wait`, for SETLKW."""
        handle, kind, lock = self._decode(body)
        if kind == fcntl.F_UNLCK:
            # An unlock must not be abandoned halfway. Only a SETLKW request can be interrupted, so only that needs
            # protection.
            unlock = self._locks.unlock(ino, lock)
            await (run_uninterrupted(unlock) if wait else unlock)
            return b""
        try:
            if wait:
                await self._locks.acquire_blocking(ino, handle, lock)
            else:
                await self._locks.acquire_nonblocking(ino, handle, lock)
        except OSError as error:
            if error.errno != DATABASE_IN_USE:
                raise
            self.on_database_refused(ino)
            raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN)) from None
        return b""
