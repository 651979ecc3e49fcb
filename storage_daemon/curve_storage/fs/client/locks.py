"""Locks of one mount. They also carry data from one mount to the next: what was written is stored before a lock goes,
and what the kernel has cached is dropped when one is taken."""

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
    """Its result, and whether the caller was cancelled meanwhile. That never reaches the work: under a timer's signals
    a flush would begin anew for ever."""
    task, cancelled = asyncio.ensure_future(work), False
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError:
            cancelled = True
    return task.result(), cancelled


class Locking:
    """Methods raise as those of `Filesystem`."""

    def __init__(self, filesystem: Filesystem) -> None:
        self._filesystem = filesystem
        self._partitions = filesystem.partitions
        self._handles = filesystem.handles
        self.session = filesystem.partitions.session

    async def in_the_way(self, node: int, wanted: Lock) -> Lock | None:
        with self._filesystem.using(node) as file:
            async with file.releasing:  # close(2) returns before the kernel's RELEASE request has been handled
                pass
        return (await self._partitions.ask(node, GetLock(node, wanted))).lock

    async def take(self, node: int, handle: int, lock: Lock) -> None:
        """EAGAIN when another has it."""
        await self._note(node, handle, lock)
        if not lock.exclusive:
            await self._store(node)  # it may take the place of an exclusive one
        reply = await self._partitions.change(node, SetLock(node, lock))
        await self._note(node, handle, lock)  # a close by another thread may have taken the first note away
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
        """When cancelled it has the lock and returns, or has not and raises that."""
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
        if lock.whole:  # as flock(2) has it; else two that share it and both want it alone would wait for ever
            await self.give_up(node, lock)
        return False

    async def give_up(self, node: int, lock: Lock) -> None:
        if self._handles.has_locked(node, lock.owner):
            await self._store(node)
            await self._partitions.change(node, SetLock(node, lock, release=True))

    async def closed(self, node: int, owner: int) -> None:
        """A process has closed one of its descriptors: all its locks of fcntl(2) go."""
        if self._handles.has_locked(node, owner):
            with self._filesystem.using(node) as file:
                async with file.releasing:
                    await self._store(node)
                    await self._partitions.change(node, CloseLocks(node, [owner], last=False))
                    self._handles.unlocked(node, owner)

    async def released(self, node: int, handle: int) -> None:
        """The last descriptor of an open file has gone, and with it the locks that belong to that."""
        if node not in self._handles.ever_locked or handle not in self._handles.of[node]:
            return
        await self._store(node)
        owners = list(self._handles.of[node][handle])
        last = len(self._handles.of[node]) == 1
        if owners or last:
            await self._partitions.change(node, CloseLocks(node, owners, last))

    async def _store(self, node: int) -> None:
        with suppress(OSError, CurveError):  # said at close and fsync; a lock that could not go would help nobody
            await self._filesystem.flush(node)
