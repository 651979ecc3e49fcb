"""Receive the inodes that other mounts have changed, and acknowledge them once the kernel has stopped using them.

The leader of a partition delays its reply to a change until every mount that may have cached the inode has acknowledged
an *invalidation*. A mount gets those through a long poll, which it keeps open only while its kernel may cache something
from that partition: while a file is open there, and until HOLD_SECONDS after its last request or the last poll that
named an inode. The leader numbers its invalidations, and each poll acknowledges those that have been received, except
for the inodes that it lists as unfinished. For example, invalidation 1 is for inode 7, and invalidation 2 for inode 8:

    Poll    number=0                    Reply    number=2, attributes=[7, 8]
    Poll    number=2, unfinished=[8]    The change of inode 7 can complete.
    Poll    number=2                    The change of inode 8 can complete.

The leader also reports every change of the mount's open files. A poll sends their list (`open_inos`) only if that has
changed. The reply gives the list a number (`open_list`), which later polls repeat to keep the list in force. The mount
*revalidates* an open file when it is invalidated, which drops its pages if the content has changed. After a *gap*, in
which the list has expired or the leader has changed, it revalidates all open files.

A reply also names the files whose *delegations* other mounts are waiting for (`recalled`). A delegation lets this mount
delay its writes to a file, and must then be returned.

A partition is addressed by one of its inode numbers, `partition_ino`.
"""

import asyncio
from functools import partial
from typing import Final

from curve_storage.aio.backoff import Backoff
from curve_storage.aio.repeat import StopRepeating, repeat
from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.mount.kernel_cache import KernelCache
from curve_storage.fs.protocol.model import INO_BITS
from curve_storage.fs.protocol.requests.invalidations import (
    HOLD_SECONDS,
    ChangedRange,
    InvalidationsReply,
    WatchInvalidations,
)
from curve_storage.telemetry import logs

_SLOW_INVALIDATION_SECONDS: Final = 0.05
"""Seconds after which an invalidation continues in the background, so that it does not delay later ones."""
_RETRY_SECONDS: Final = 0.25
_MAX_CONCURRENT_REVALIDATIONS: Final = 32

_log = logs.get("files")


class _PollState:
    """How far a mount has followed the invalidations of one partition.

    Attributes:
        term: The Raft term of the leader that sent the latest invalidation.
        number: The number of that invalidation.
        tasks: The invalidations that the leader does not know to be finished, each with its remaining inodes.
        open_list: The number under which the leader has the list of open files, or 0 if it must be sent.
        open_inos: The content of that list, or None if the leader may have added to it.
    """

    def __init__(self) -> None:
        self.term = 0
        self.number = 0
        self.tasks: dict[asyncio.Task[None], set[int]] = {}
        self.open_list = 0
        self.open_inos: set[int] | None = set()


class InvalidationPoller:
    """Polls the partitions that a mount uses, and applies their invalidations to `cache`."""

    def __init__(self, filesystem: Filesystem, cache: KernelCache, metadata: MetadataClient) -> None:
        self._files = filesystem
        self._cache = cache
        self._metadata = metadata
        self._now = filesystem.clock.monotonic
        self._watch_until: dict[int, float] = {}
        """For each partition that is being polled, until when that must continue."""

    def watch(self, partition_ino: int) -> None:
        """Poll a partition during the next HOLD_SECONDS. Call it for each request whose reply the kernel may cache."""
        is_watching = partition_ino in self._watch_until
        self._watch_until[partition_ino] = self._now() + HOLD_SECONDS
        if not is_watching:
            self._files.start(self._poll(partition_ino))

    async def _poll(self, partition_ino: int) -> None:
        poll = partial(self._poll_once, partition_ino, _PollState())
        await repeat(
            "kernel invalidations",
            poll,
            interval=0.0,
            retry=Backoff(_RETRY_SECONDS, _RETRY_SECONDS),
            log=_log,
            failure="failed to invalidate metadata in the kernel; changes by other mounts wait until it expires",
        )
        del self._watch_until[partition_ino]

    async def _poll_once(self, partition_ino: int, state: _PollState) -> None:
        if self._metadata.calls.fatal_error is not None:
            raise StopRepeating
        # The replies about these inodes reached the kernel late, so it caches them for longer than the leader assumes.
        # Each poll reminds the leader of them.
        late_inos = self._cache.late_inodes(partition_ino)
        partition = partition_ino >> INO_BITS
        # A new data process polls before it can notify the kernel (`has_kernel`). It reports no open files until then,
        # because reporting them leads to their revalidation. A file is listed as soon as its open begins, so that the
        # leader cannot delegate it to another mount while the open is in progress.
        files = self._files.files if self._files.has_kernel else {}
        open_inos = {ino for ino in files if ino >> INO_BITS == partition}
        may_be_cached = bool(late_inos or open_inos) or self._now() < self._watch_until[partition_ino]
        # The leader should also hear that the last file has been closed.
        if not (may_be_cached or state.tasks or state.open_inos):
            raise StopRepeating
        try:
            await self._acknowledge_and_receive(partition_ino, state, late_inos, open_inos)
        except Exception, asyncio.CancelledError:
            # A failed invalidation must not be acknowledged. Term 0 is no leader's, so the next poll acknowledges
            # nothing, and the leader sends all unacknowledged ones again.
            state.term = 0
            state.number = 0
            if self._metadata.calls.fatal_error is not None:
                raise StopRepeating from None
            raise

    async def _acknowledge_and_receive(
        self, partition_ino: int, state: _PollState, late_inos: list[int], open_inos: set[int]
    ) -> None:
        """Send one poll, and start to apply the invalidation in its reply."""
        for finished in [task for task in state.tasks if task.done()]:
            del state.tasks[finished]
            finished.result()  # Raises the error of a failed invalidation.
        unfinished = [ino for inos in state.tasks.values() for ino in inos]
        query = WatchInvalidations(term=state.term, number=state.number, unfinished=unfinished, late=late_inos)
        if open_inos != state.open_inos:
            query.open_inos = sorted(open_inos)
        if open_inos or query.open_inos is not None:
            query.open_list = state.open_list
        reply = await self._metadata.query_partition(partition_ino, query)
        # After a poll that refers to any inodes, the leader assumes for another HOLD_SECONDS that this mount caches
        # them. Keep polling for that time, because a change of those inodes would otherwise wait until it is over.
        if query.open_list or query.open_inos is not None or late_inos or unfinished:
            self.watch(partition_ino)
        state.open_list = reply.open_list
        state.open_inos = None if reply.has_gap else open_inos
        # Each leader restarts the numbering of invalidations.
        if reply.term != state.term:
            state.term = reply.term
            state.number = 0
        # The number is 0 if the poll has ended without an invalidation.
        if reply.number:
            state.number = reply.number
        # A recall that is ignored here will be repeated.
        for ino in reply.recalled if self._files.has_kernel else []:
            self._files.on_recalled(ino)
        if started := self._start_invalidations(reply, open_inos):
            state.tasks.update(started)
            await asyncio.wait(started, timeout=_SLOW_INVALIDATION_SECONDS)

    def _start_invalidations(
        self, reply: InvalidationsReply, open_inos: set[int]
    ) -> dict[asyncio.Task[None], set[int]]:
        """Start the work for a reply. Return each task with the set of the inodes that it has yet to finish."""
        started = {}
        if reply.number:
            # `attributes` are the changed inodes, and `names` those whose names must be looked up again.
            remaining = {*reply.attributes, *reply.names}
            started[self._files.start(self._cache.invalidate(reply.attributes, reply.names, remaining))] = remaining
        to_revalidate = {ino for ino in reply.attributes if self._files.has_kernel and ino in self._files.files}
        # After a gap, revalidate all open files, but only once the leader has their list, which the next poll sends if
        # necessary. Until then, the mount could miss a change that follows the revalidation.
        if reply.has_gap and reply.open_list:
            to_revalidate |= open_inos
        if to_revalidate:
            started[self._files.start(self._revalidate(to_revalidate, reply.ranges))] = to_revalidate
        return started

    async def _revalidate(self, remaining: set[int], ranges: list[ChangedRange]) -> None:
        queue = iter(sorted(remaining))

        async def work() -> None:
            for ino in queue:
                await self._files.revalidate(ino, [each for each in ranges if each.ino == ino])
                remaining.discard(ino)

        await gather_or_cancel([work() for _ in range(min(len(remaining), _MAX_CONCURRENT_REVALIDATIONS))])
