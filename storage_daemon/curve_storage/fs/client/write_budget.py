"""Slow down the writers of a quota directory that produces garbage faster than the maintenance worker frees it.

A mount asks the metaserver how many bytes it may write, and asks again when it has used them. Writes wait here before
they are acknowledged, so refusing one loses no data. `fs.metadata.ops.write_budgets` calculates the budget.

*Garbage* here means overwritten and deleted data that still occupies the object store.

The metaserver's reply also limits *inline* data, which is stored on the metaservers instead of in objects. Only writes
of at most INLINE_LIMIT bytes are stored that way, and there are two kinds:

- A write that ends within the first INLINE_LIMIT bytes of its file counts as a *small file*, and is always inline.
  The reply says only whether more of these are allowed.
- Any other one stays inline until the file is compacted. The reply has a number of bytes for these.
"""

import asyncio
import errno
import os
from collections import defaultdict
from typing import Final

from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.protocol.model import INLINE_LIMIT, MAX_INT64, Inode
from curve_storage.fs.protocol.requests.space import GetWriteBudget
from curve_storage.telemetry import logs
from curve_storage.units import KiB, MiB

MAX_WAIT_SECONDS: Final = 120.0
"""A write fails with ENOSPC if nothing is freed in its quota directory for this many seconds."""
_POLL_SECONDS: Final = 0.1
_REFUSAL_SECONDS: Final = 0.5
"""How long a refusal is reused, so that an application that keeps retrying does not load the metaserver."""
_MAX_BYTES_PER_QUERY: Final = 16 * MiB
_MAX_INLINE_BYTES_PER_COMMAND: Final = 64 * KiB

_log = logs.get("files")


def _is_inline_until_compaction(start: int, end: int) -> bool:
    """Return whether a write uses the budget for inline data: it is small, but does not count as a small file."""
    return end - start <= INLINE_LIMIT and end > INLINE_LIMIT


class _Budget:
    """What a mount may still write to one quota directory.

    Attributes:
        granted: The whole budget of the last reply. At most _MAX_BYTES_PER_QUERY of it are used before asking again.
        bytes, inline_bytes: What may be written before the next query.
        small_files: Whether the last reply allowed small files to be stored inline.
        refused_until: The monotonic time until which writes are refused without another query.
    """

    def __init__(self) -> None:
        self.refused_until = float("-inf")
        self.granted = self.bytes = self.inline_bytes = 0
        self.small_files = True


class WriteBudgets:
    """Slows down a mount's writes to quota directories that produce garbage faster than it can be freed.

    For each quota directory, it tracks a budget: the bytes that the metaserver allows the mount to write before it asks
    again.
    """

    def __init__(self, metadata: MetadataClient) -> None:
        self._metadata = metadata
        self._budgets: defaultdict[int, _Budget] = defaultdict(_Budget)

    def staging_limit(self, quota_dir: int) -> int:
        """Return how many bytes of a quota directory may be *staged*: acknowledged, but still only on the node's disk.

        This is the last budget granted, so that the object store has room for them when they are uploaded.
        """
        return self._budgets[quota_dir].granted

    async def take(self, inode: Inode, length: int, *, may_refuse: bool) -> None:
        """Wait until `length` bytes may be written to a file.

        After MAX_WAIT_SECONDS without progress, or at once if `GetWriteBudget` fails, this raises ENOSPC if
        `may_refuse` is set, and otherwise returns. It is not set for the writeback of a memory mapping, whose data the
        application has already written.
        """
        budget = self._budgets[inode.quota_dir]
        if budget.bytes <= 0:
            is_granted = await self._wait_for_budget(inode, budget)
            if not is_granted and may_refuse:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        # Any positive budget admits the whole write, so the budget can become negative.
        budget.bytes -= length

    async def _wait_for_budget(self, inode: Inode, budget: _Budget) -> bool:
        """Poll the metaserver until the budget is positive. Return False after a refusal or a timeout."""
        now = self._metadata.clock.monotonic
        # The garbage that the worker has yet to free. Starting at the maximum makes the first reply set the deadline.
        reclaimable = MAX_INT64
        deadline = 0.0
        while budget.bytes <= 0:
            if now() < budget.refused_until:
                return False
            reply = await self._metadata.query(inode.ino, GetWriteBudget(inode.quota_dir), expected=(errno.ENOSPC,))
            budget.granted = reply.bytes
            budget.inline_bytes = reply.inline_bytes
            budget.small_files = reply.small_files
            budget.bytes = min(reply.bytes, _MAX_BYTES_PER_QUERY)
            # The reply is a refusal (ENOSPC), a budget, or 0 bytes, which means to wait for the maintenance worker.
            if reply.errno:
                # The next round returns False, unless the budget is positive.
                budget.refused_until = now() + _REFUSAL_SECONDS
                continue
            if reply.bytes:
                break
            has_worker_progressed = reply.reclaimable < reclaimable
            if has_worker_progressed:
                deadline = now() + MAX_WAIT_SECONDS
            reclaimable = reply.reclaimable
            if now() >= deadline:
                _log.error(
                    "a write timed out waiting for overwritten and deleted data to be freed; see `curve fs usage`",
                    quota_dir=inode.quota_dir,
                    reclaimable_bytes=reclaimable,
                )
                return False
            await asyncio.sleep(_POLL_SECONDS)
        return True

    def keeps_small_files(self, inode: Inode | None) -> bool:
        """Return whether data that ends within the first INLINE_LIMIT bytes of a file may be stored inline."""
        return inode is None or self._budgets[inode.quota_dir].small_files

    def take_inline(self, inode: Inode | None, ranges: list[tuple[int, int]]) -> bool:
        """Return whether the small writes of one command may be stored in the metadata instead of in objects.

        `ranges` has the (start, end) of each write. If they may, this uses up the corresponding budget for inline data.

        `inode` is None if the mount has not loaded it, so that its quota directory is unknown.
        """
        if not self.keeps_small_files(inode) and any([end <= INLINE_LIMIT for _, end in ranges]):
            return False
        size = sum([end - start for start, end in ranges if _is_inline_until_compaction(start, end)])
        if not size:
            return True
        if inode is None:
            return False
        budget = self._budgets[inode.quota_dir]
        if size > _MAX_INLINE_BYTES_PER_COMMAND:
            return False
        allowed = size <= budget.inline_bytes
        if allowed:
            budget.inline_bytes -= size
        if budget.inline_bytes < _MAX_INLINE_BYTES_PER_COMMAND:
            # The rest may not cover another command. Only `take` queries, so make its next call ask for a new budget.
            budget.bytes = 0
        return allowed
