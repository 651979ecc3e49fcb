"""The threads in which a chunkserver waits for its disk."""

from __future__ import annotations

from concurrent.futures import Executor, ThreadPoolExecutor

from curve_storage.block.chunkserver.disk import writeback


class DiskThreads:
    """A separate pool of threads for each kind of frequent disk work, so that no kind waits behind another.

    Args:
        shared: Runs all the work instead of separate pools.

    Attributes:
        syncs: Syncs the chunk files of checkpoints.
    """

    def __init__(self, shared: Executor | None = None) -> None:
        self.syncs = shared or ThreadPoolExecutor(writeback.THREADS, thread_name_prefix="sync")

    def shutdown(self) -> None:
        """Drop the work that has not started, and wait for the rest."""
        self.syncs.shutdown(wait=True, cancel_futures=True)
