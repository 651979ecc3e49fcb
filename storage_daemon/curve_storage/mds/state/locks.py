"""Asynchronous locks keyed by ID, such as one lock per volume or directory."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Hashable
from contextlib import asynccontextmanager


class KeyedLocks:
    """A set of locks by integer key. A lock object exists only while it is held or awaited."""

    def __init__(self) -> None:
        self._locks: dict[Hashable, tuple[asyncio.Lock, int]] = {}

    @asynccontextmanager
    async def hold(self, *keys: int) -> AsyncIterator[None]:
        """Hold the locks of all given keys, acquiring them in ascending order to prevent deadlocks."""
        taken: list[int] = []
        try:
            for key in sorted(set(keys)):
                await self._acquire(key)
                taken.append(key)
            yield
        finally:
            for key in reversed(taken):
                self._release(key)

    async def _acquire(self, key: int) -> None:
        lock, users = self._locks.get(key, (asyncio.Lock(), 0))
        self._locks[key] = (lock, users + 1)
        try:
            await lock.acquire()
        except BaseException:
            self._drop_reference(key)
            raise

    def _release(self, key: int) -> None:
        self._locks[key][0].release()
        self._drop_reference(key)

    def _drop_reference(self, key: int) -> None:
        lock, users = self._locks[key]
        if users == 1:
            del self._locks[key]
        else:
            self._locks[key] = (lock, users - 1)

    def __len__(self) -> int:
        return len(self._locks)
