"""Adapt the number of concurrent transfers to the speed of the link."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

MAX_TRANSFERS: Final = 256
MAX_TIMEOUT_FACTOR: Final = 32


class TransferWindow:
    """Limits concurrent transfers in one direction, so that they complete on a slow link.

    A timeout halves the limit. If a transfer times out although it ran alone, the next one may wait twice as long
    for its reply, because a proxy that buffers requests hides their progress. Transfers that complete quickly undo
    these steps.
    """

    def __init__(self) -> None:
        self.limit = MAX_TRANSFERS
        self.timeout_factor = 1
        self._active = 0
        self._waiters: list[asyncio.Future[None]] = []

    async def run[T](self, transfer: Callable[[float], Awaitable[T]], timeout: float) -> T:
        """Run one upload or download, waiting first if the limit on concurrent transfers has been reached.

        `transfer` receives the timeout for the server's reply in seconds. It must enforce that timeout itself, and
        raise TimeoutError when it expires.
        """
        loop = asyncio.get_running_loop()
        while self._active >= self.limit:
            self._waiters.append(waiter := loop.create_future())
            await waiter
        self._active += 1
        alone = self.limit == 1
        allowed = timeout * self.timeout_factor
        start = loop.time()
        try:
            result = await transfer(allowed)
        except TimeoutError:
            # The limit may be far above the number of running transfers, and halving only it would then change nothing.
            self.limit = max(1, min(self.limit, self._active) // 2)
            if alone:
                self.timeout_factor = min(self.timeout_factor * 2, MAX_TIMEOUT_FACTOR)
            raise
        else:
            # After a quick transfer, first shorten the timeout again, and only then allow more transfers.
            if loop.time() - start < allowed / 4:
                if self.timeout_factor > 1:
                    self.timeout_factor //= 2
                else:
                    self.limit = min(self.limit + 1, MAX_TRANSFERS)
            return result
        finally:
            self._active -= 1
            # Wake all waiters, because the limit may have changed. Each checks it again.
            waiters = self._waiters
            self._waiters = []
            for waiter in waiters:
                if not waiter.done():
                    waiter.set_result(None)
