"""The threads in which a chunkserver waits for its disk."""

import asyncio
from collections.abc import Awaitable
from concurrent.futures import Executor, ThreadPoolExecutor
from typing import Final

from curve_storage.block.chunkserver.disk import writeback
from curve_storage.system.thread_pool import FixedThreadPool

READ_THREADS: Final = 32
"""How many reads of chunk data can be at the disk at once. A thread starts only when all others are busy."""
OPEN_THREADS: Final = 16


class DiskThreads:
    """A separate pool of threads for each kind of frequent disk work, so that no kind waits behind another.

    Args:
        shared: Runs all the work instead of separate pools.

    Attributes:
        reads: Reads chunk data that is not in the page cache.
        opens: Opens chunk files, which writes wait for too.
        syncs: Syncs the chunk files of checkpoints.
    """

    def __init__(self, shared: Executor | None = None) -> None:
        self.reads = shared or ThreadPoolExecutor(READ_THREADS, thread_name_prefix="read")
        self.opens = shared or ThreadPoolExecutor(OPEN_THREADS, thread_name_prefix="open")
        self.syncs = shared or FixedThreadPool(writeback.THREADS, thread_name_prefix="sync")
        # When each read in progress began, on the event loop's clock, oldest first.
        self._began: dict[Awaitable[object], float] = {}

    async def track_read[T](self, read: Awaitable[T]) -> T:
        """Await a read. A hung disk returns no error, so only `longest_read_seconds` reveals it."""
        self._began[read] = asyncio.get_running_loop().time()
        try:
            return await read
        finally:
            del self._began[read]

    def longest_read_seconds(self) -> float:
        """Return for how long the oldest unfinished read has been waiting, or 0 if there is none."""
        now = asyncio.get_running_loop().time()
        return now - next(iter(self._began.values()), now)

    def shutdown(self) -> None:
        """Drop the work that has not started, and wait for the rest."""
        for pool in (self.reads, self.opens, self.syncs):
            pool.shutdown(wait=True, cancel_futures=True)
