"""The flock(2) and fcntl(2) locks of one mount.

Locks also make data visible across mounts: staged writes are flushed before a lock is released, and the kernel's cached
pages are dropped when one is acquired.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, Final, TypeVar

from curve_storage.client.retry import Backoff
from curve_storage.errors import CurveError
from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.protocol.model import Lock
from curve_storage.fs.protocol.requests import CloseLocks, GetLock, SetLock

T = TypeVar("T")
_RELEASE_DELAYS: Final = [0.005, 0.02, 0.075]
"""Seconds between the attempts of a non-blocking flock(2)."""


async def to_its_end(work: Coroutine[Any, Any, T]) -> tuple[T, bool]:
    """Run a coroutine to completion, and return its result and whether the caller was cancelled meanwhile.

    The cancellation is not passed on. Otherwise an application that gets frequent timer signals would interrupt and
    restart a flush forever.
    """
    task, cancelled = asyncio.ensure_future(work), False
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError:
            cancelled = True
    return task.result(), cancelled


class Locking:
    """Acquires and releases a mount's locks at the metaserver. Methods raise OSError or CurveError."""

    def __init__(self, filesystem: Filesystem) -> None:
        self._filesystem = filesystem
        self._partitions = filesystem.partitions
        self._handles = filesystem.handles
        self.session = filesystem.partitions.session

    async def in_the_way(self, node: int, wanted: Lock) -> Lock | None:
        """Return a lock that conflicts with the requested one, or None."""
        with self._filesystem.using(node) as file:
            # Wait for a release in progress, because close(2) returns before its FUSE RELEASE request is handled.
            async with file.releasing:
                pass
        return (await self._partitions.ask(node, GetLock(node, wanted))).lock

    async def take(self, node: int, handle: int, lock: Lock) -> None:
        """Acquire a lock in one attempt. Raises EAGAIN if another owner holds it."""
        await self._note(node, handle, lock)
        if not lock.exclusive:
            # A shared lock may replace an exclusive one, so flush as if releasing that.
            await self._store(node)
        reply = await self._partitions.change(node, SetLock(node, lock))
        # Record the owner again, because a close in another thread may have removed the first record.
        await self._note(node, handle, lock)
        await self._filesystem.take_news(reply.inode)

    async def take_soon(self, node: int, handle: int, lock: Lock) -> None:
        """Take a lock without blocking. Raises EAGAIN if another owner holds it.

        A flock(2) lock is retried briefly, because the holder's mount releases it only after close(2) has returned.
        """
        for delay in _RELEASE_DELAYS if lock.whole else []:
            with suppress(BlockingIOError):
                return await self.take(node, handle, lock)
            await asyncio.sleep(delay)
        await self.take(node, handle, lock)

    async def _note(self, node: int, handle: int, lock: Lock) -> None:
        with self._filesystem.using(node) as file:
            async with file.releasing:
                self._handles.locked(node, handle, lock.owner)

    async def wait_for(self, node: int, handle: int, lock: Lock) -> None:
        """Wait until a lock is acquired. If cancelled, either return with the lock or raise without it."""
        backoff = Backoff(0.002, 0.1)
        while True:
            taken, cancelled = await to_its_end(self._try(node, handle, lock))
            if taken:
                return
            if cancelled:
                raise asyncio.CancelledError
            await asyncio.sleep(backoff.next())
            while await self.in_the_way(node, lock) is not None:
                await asyncio.sleep(backoff.next())

    async def _try(self, node: int, handle: int, lock: Lock) -> bool:
        with suppress(BlockingIOError):
            await self.take(node, handle, lock)
            return True
        # flock(2) drops the old lock when a conversion blocks. Otherwise two holders that both upgrade would deadlock.
        if lock.whole:
            await self.give_up(node, lock)
        return False

    async def give_up(self, node: int, lock: Lock) -> None:
        """Flush the file and unlock a range."""
        if self._handles.has_locked(node, lock.owner):
            await self._store(node)
            await self._partitions.change(node, SetLock(node, lock, release=True))

    async def closed(self, node: int, owner: int) -> None:
        """Release a process's fcntl(2) locks on a file, because it has closed one of its descriptors."""
        if self._handles.has_locked(node, owner):
            with self._filesystem.using(node) as file:
                async with file.releasing:
                    await self._store(node)
                    await self._partitions.change(node, CloseLocks(node, [owner], last=False))
                    self._handles.unlocked(node, owner)

    async def released(self, node: int, handle: int) -> None:
        """Release the locks that belong to an open file description, whose last descriptor has been closed."""
        if node not in self._handles.ever_locked or handle not in self._handles.of[node]:
            return
        await self._store(node)
        owners = list(self._handles.of[node][handle])
        last = len(self._handles.of[node]) == 1
        if owners or last:
            await self._partitions.change(node, CloseLocks(node, owners, last))

    async def _store(self, node: int) -> None:
        # close and fsync report a failed flush. It must not prevent the lock from being released.
        with suppress(OSError, CurveError):
            await self._filesystem.flush(node)
