"""Asynchronous locks keyed by ID, such as one lock per volume or directory."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from weakref import WeakValueDictionary


class KeyedLocks:
    """A set of locks by integer key. Locks that are neither held nor awaited are garbage collected."""

    def __init__(self) -> None:
        self._locks: WeakValueDictionary[int, asyncio.Lock] = WeakValueDictionary()

    @asynccontextmanager
    async def hold(self, *keys: int) -> AsyncIterator[None]:
        """Hold the locks of all given keys, acquiring them in ascending order to prevent deadlocks."""
        async with AsyncExitStack() as held:
            for key in sorted(set(keys)):
                await held.enter_async_context(self._locks.setdefault(key, asyncio.Lock()))
            yield
