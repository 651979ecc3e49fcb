"""A queue in which a caller with many requests delays only its own."""

import asyncio
import sys
from collections.abc import AsyncIterator, Hashable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from curve_storage.errors import Overloaded


@dataclass
class _Caller:
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    requests: int = 0


class FairQueue:
    """Runs one request of each caller at a time, and serves the callers in round-robin order.

    Args:
        slots: How many requests of different callers may run at once.
        max_requests: How many requests one caller may have in the queue.
    """

    def __init__(self, *, slots: int = sys.maxsize, max_requests: int = sys.maxsize) -> None:
        self._slots = asyncio.Semaphore(slots)
        self._max_requests = max_requests
        self._callers: dict[Hashable, _Caller] = {}

    @asynccontextmanager
    async def turn(self, key: Hashable) -> AsyncIterator[None]:
        """Wait until a request of the caller `key` may run, and let it run for the duration of the `async with` block.

        Raises Overloaded if the caller already has `max_requests` in the queue.
        """
        caller = self._callers.setdefault(key, _Caller())
        if caller.requests >= self._max_requests:
            raise Overloaded(
                f"cannot accept the request: {caller.requests} others of the same client are waiting",
                todo="Send fewer requests at once",
            )
        caller.requests += 1
        try:
            async with caller.lock, self._slots:
                yield
        finally:
            caller.requests -= 1
            if not caller.requests:
                del self._callers[key]

    async def pause(self, key: Hashable, seconds: float) -> None:
        """Queue a sleep of `seconds` like a request of the caller `key`, to limit that caller's request rate."""
        async with self.turn(key):
            await asyncio.sleep(seconds)
