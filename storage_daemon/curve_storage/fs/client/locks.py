"""The flock(2) and fcntl(2) locks of one mount. `mount.lock_ops` calls this for the kernel's requests.

Locks also make data visible across mounts. Before a lock is released, the writes that are still only on this node are
sent: those *staged* on its disk, and those in the *journals*. After one is acquired, the kernel drops outdated pages.

A *database lock* is the lock on one byte of a lock file that SQLite in WAL mode and LMDB hold while a database is open.
Only one mount at a time gets it (see `fs.protocol.database_locks`). It also protects the database's other files, so
their staged writes are sent before it is released.

The metaserver keeps the locks, and queues the blocking requests, the *waiters* (see `lock_waiters`). When a lock is
free, it is the *turn* of a waiter to request it again, and later requests fail with WAITER_FIRST. A mount that has a
file's *delegation*, the right to keep changes to it on its own node, may grant the file's locks by itself instead.
`LocalLocks` hides that from this module.

A *handle* identifies an open file description. A lock's *owner* is the kernel's ID for a description or a process.
A file's `releasing` mutex is held while a close gives up locks, so that a new request cannot overtake that.
"""

import asyncio
import errno
import os
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, Final

from curve_storage.errors import CurveError
from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.client.local_locks import LocalLocks
from curve_storage.fs.client.lock_waiters import LockWaiters
from curve_storage.fs.protocol import database_locks
from curve_storage.fs.protocol.model import INO_BITS, FileLock, Inode
from curve_storage.fs.protocol.requests.locks import DATABASE_IN_USE, WAITER_FIRST, WAITER_TTL, CloseLocks, SetLock

_RELEASE_DELAYS: Final = [0.005, 0.02, 0.075]
"""Seconds between the attempts of a non-blocking flock(2)."""
_WAITER_DELAYS: Final = [0.002, 0.005, 0.02, 0.075, 0.25, 0.5, WAITER_TTL]
"""Seconds between the attempts of a non-blocking request while it is a waiter's turn. They outlast a dead waiter."""


async def run_uninterrupted[T](work: Coroutine[Any, Any, T]) -> tuple[T, bool]:
    """Run a coroutine to completion, and return its result and whether the caller was cancelled meanwhile.

    The cancellation is not passed on. Otherwise an application that gets frequent timer signals would interrupt and
    restart a flush forever.
    """
    task = asyncio.ensure_future(work)
    cancelled = False
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError:
            cancelled = True
    return task.result(), cancelled


class LockManager:
    """Acquires and releases a mount's locks. Methods raise OSError or CurveError.

    Testing or acquiring a database lock that another mount has raises DATABASE_IN_USE, and never waits.
    """

    def __init__(self, filesystem: Filesystem) -> None:
        self._local_locks = LocalLocks(filesystem)
        self._filesystem = filesystem
        self._metadata = filesystem.metadata
        self._handles = filesystem.handles
        self.session = filesystem.metadata.session
        self._refused_owners: dict[int, set[int]] = {}
        """For each open file, the owners whose last request was for an exclusive database lock, and was refused."""
        self._waiters = LockWaiters(filesystem)

    async def find_conflict(self, ino: int, requested: FileLock) -> FileLock | None:
        """Return a lock that conflicts with the requested one, or None."""
        with self._filesystem.using(ino) as file:
            # Wait for a release in progress, because close(2) returns before its FUSE RELEASE request is handled.
            async with file.releasing:
                pass
        return await self._local_locks.find_conflict(ino, requested)

    async def acquire(self, ino: int, handle: int, lock: FileLock, waiter_id: int = 0) -> None:
        """Acquire a lock in one attempt. Raises EAGAIN if another owner holds it, or WAITER_FIRST."""
        # Record the owner first, so that closing the file releases the lock even if this process crashes meanwhile.
        await self._record_owner(ino, handle, lock)
        if not lock.exclusive:
            # A shared lock may replace an exclusive one, so flush as if releasing that.
            await self._flush(ino)
            await self._metadata.flush_journals(ino)
        inode = await self._set_lock(SetLock(ino, lock, waiter=waiter_id))
        # Record the owner again, because a close in another thread may have removed the first record.
        await self._record_owner(ino, handle, lock)
        self._filesystem.on_locked(ino, lock)
        # The metaserver returns the current inode with the lock, which shows whether the cached pages are outdated.
        if inode is not None:
            await self._filesystem.refresh_after_lock(inode)
            self._filesystem.kernel.invalidate_attributes(ino)
        else:
            # Under the delegation, the known inode is current. The kernel may still have pages from before that.
            with self._filesystem.using(ino) as file:
                await self._filesystem.refresh_after_lock(file.content.inode)

    async def _set_lock(self, command: SetLock) -> Inode | None:
        """Request a lock, and return the file's inode if a metaserver has sent it.

        If LMDB cannot get the exclusive database lock, it requests the shared one next, and trusts the lock file's
        content. If the other mount fails between the two requests, the metaserver would grant the second although that
        content is outdated. An owner whose exclusive request was refused is therefore refused the shared one too.
        """
        lock = command.lock
        refused = self._refused_owners.get(command.ino)
        if refused is not None and lock.owner in refused:
            refused.remove(lock.owner)
            if not lock.exclusive:
                raise OSError(DATABASE_IN_USE, os.strerror(DATABASE_IN_USE))
        try:
            return await self._local_locks.execute(command)
        except OSError as error:
            if error.errno == DATABASE_IN_USE and lock.exclusive and not database_locks.is_sqlite_lock(lock):
                self._refused_owners.setdefault(command.ino, set()).add(lock.owner)
            raise

    async def acquire_nonblocking(self, ino: int, handle: int, lock: FileLock) -> None:
        """Take a lock without blocking. Raises EAGAIN if another owner holds it.

        A flock(2) lock is retried briefly, because the holder's mount releases it only after close(2) has returned. So
        is a free lock for which it is a waiter's turn, because that waiter may be gone and never take it.
        """
        release_delays = list(_RELEASE_DELAYS) if lock.is_flock else []
        waiter_delays = list(_WAITER_DELAYS)
        while True:
            try:
                await self.acquire(ino, handle, lock)
                return
            except BlockingIOError as error:
                delays = waiter_delays if error.errno == WAITER_FIRST else release_delays
            if not delays:
                raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN))
            await asyncio.sleep(delays.pop(0))

    async def _record_owner(self, ino: int, handle: int, lock: FileLock) -> None:
        with self._filesystem.using(ino) as file:
            async with file.releasing:
                self._handles.on_lock(ino, handle, lock.owner)

    async def acquire_blocking(self, ino: int, handle: int, lock: FileLock) -> None:
        """Wait until a lock is acquired. If cancelled, either return with the lock or raise without it."""
        started = self._filesystem.clock.monotonic()
        if await self._attempt(ino, handle, lock, 0):
            return
        waiter = self._waiters.add(ino, lock, started)
        try:
            while True:
                self._local_locks.end_for_waiter(ino)
                await waiter.wait_for_turn()
                if await self._attempt(ino, handle, lock, waiter.id):
                    return
                self._waiters.wait_again(waiter)
        finally:
            self._waiters.remove(waiter)

    async def _attempt(self, ino: int, handle: int, lock: FileLock, waiter_id: int) -> bool:
        """Request a lock once, and return whether it was granted. A cancellation is raised only if it was not."""
        is_granted, is_cancelled = await run_uninterrupted(self._try_acquire(ino, handle, lock, waiter_id))
        if is_cancelled and not is_granted:
            raise asyncio.CancelledError
        return is_granted

    async def _try_acquire(self, ino: int, handle: int, lock: FileLock, waiter_id: int) -> bool:
        with suppress(BlockingIOError):
            await self.acquire(ino, handle, lock, waiter_id)
            return True
        # flock(2) drops the old lock when a conversion blocks. Otherwise two holders that both upgrade would deadlock.
        if lock.is_flock and not waiter_id:
            await self.unlock(ino, lock)
        return False

    async def unlock(self, ino: int, lock: FileLock) -> None:
        """Commit the file's staged writes, so that the next lock holder sees them, and then unlock a range.

        The journals are sent too, so that the failure of this node cannot undo what was done under the lock.
        """
        if self._handles.has_locked(ino, lock.owner):
            await self._send_writes(ino, lock)
            self._filesystem.on_unlocked(ino, lock)
            await self._local_locks.execute(SetLock(ino, lock, release=True))

    async def on_close(self, ino: int, owner: int) -> None:
        """Release a process's fcntl(2) locks on a file, because it has closed one of its descriptors."""
        if self._handles.has_locked(ino, owner):
            with self._filesystem.using(ino) as file:
                async with file.releasing:
                    await self._send_writes(ino, None)
                    await self._local_locks.execute(CloseLocks(ino, [owner], last=False))
                    self._handles.on_unlock(ino, owner)

    async def on_release(self, ino: int, handle: int) -> None:
        """Release the locks that belong to an open file description, whose last descriptor has been closed.

        The caller holds the file's `releasing` mutex until it has removed the handle, so that exactly one release is
        the last.
        """
        if not self._handles.is_open_on_locked_file(ino, handle):
            return
        # This is the set of owners that may hold locks through the handle. If it is empty, no lock is released.
        if self._handles.by_inode[ino][handle]:
            await self._send_writes(ino, None)
        else:
            await self._flush(ino)
        owners_by_handle = self._handles.by_inode[ino]
        owners = list(owners_by_handle[handle])
        last = len(owners_by_handle) == 1
        # The last close is reported even without owners. It returns local locks, and lets the mount write to the file
        # again if it lost a lock to another mount while its session had expired.
        if owners or last:
            await self._local_locks.execute(CloseLocks(ino, owners, last))

    def on_closed(self, ino: int) -> None:
        """Record that the last handle of a file has been released."""
        self._local_locks.on_closed(ino)
        self._refused_owners.pop(ino, None)

    async def _send_writes(self, ino: int, released: FileLock | None) -> None:
        """Send what the next holder must see, before an unlock. `released` is its range, or None for all ranges."""
        await self._flush(ino)
        await self._flush_database(ino, released)
        await self._metadata.flush_journals(ino)

    async def _flush_database(self, ino: int, released: FileLock | None) -> None:
        """If a database lock may be released, commit the staged writes of all files in the same quota directory.

        SQLite closes its lock file before its `-wal` file, and a process that is killed closes its files in any order.
        """
        with self._filesystem.using(ino) as lock_file:
            inode = lock_file.content.inode
        # An inode is None if the file was opened under an earlier data process. Such a file may be a database's lock
        # file, and may be in any quota directory. Otherwise `byte` is the database lock's offset, if it is a lock file.
        if inode is not None:
            byte = database_locks.locked_byte(inode)
            if byte is None or (released is not None and not released.start <= byte <= released.last):
                return
        for file in list(self._filesystem.files.values()):
            other = file.content.inode
            may_share_quota_dir = inode is None or other is None or other.quota_dir == inode.quota_dir
            if may_share_quota_dir and file.ino >> INO_BITS == ino >> INO_BITS:
                with suppress(OSError, CurveError):
                    await self._filesystem.flush(file.ino)

    async def _flush(self, ino: int) -> None:
        # close and fsync report a failed flush. It must not prevent the lock from being released.
        with suppress(OSError, CurveError):
            await self._filesystem.flush_for_unlock(ino)
