"""The client side of one read lease.

A lease ends when a command needs one of its inodes, when it has not been used for a while, or when it is full.

A read lease lets a mount cache the metadata of some *ranges* of inode numbers in one quota directory. A command that
would change one of those inodes waits, and the metaserver *recalls* the lease through the long poll in `_watch`. If the
mount cannot be reached, the lease expires instead. The mount stops trusting it well before that, LEASE_VALID_SECONDS
after it sent the last successful renewal.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from typing import Final

from curve_storage.errors import CurveError
from curve_storage.fs.client.meta.client import RemoteMetadataClient
from curve_storage.fs.client.read_cache.inodes import CachedInodes
from curve_storage.fs.client.read_cache.policy import ReadPolicy
from curve_storage.fs.protocol.requests.leases import LEASE_VALID_SECONDS, WatchLease
from curve_storage.fs.protocol.requests.read_leases import (
    MAX_READ_RANGES,
    AcquireReadLease,
    ReleaseReadLease,
    read_range_of,
)

IDLE_TIMEOUT: Final = 10.0
"""Seconds without a use after which the lease is released."""
_RENEW_INTERVAL: Final = LEASE_VALID_SECONDS / 2


class ReadLease:
    """A read lease in one quota directory, from the first request for it until its release.

    Attributes:
        id: The lease's ID, or 0 until the metaserver has granted it.
        ranges: The ranges of inode numbers that have been granted.
        inodes: The cached metadata. It may be used only while `is_valid` returns True.
        ended: Whether the mount has stopped using the lease. It never becomes valid again.
        used_at: The monotonic time at which the cache last answered a query.
        directory_misses: The number of lookups and listings in the granted ranges that the cache could not answer, by
            the group of INODES_PER_LISTING_GROUP inode numbers to which the directory belongs.
    """

    def __init__(self, remote: RemoteMetadataClient, policy: ReadPolicy, partition_ino: int, quota_dir: int) -> None:
        self.id = 0
        self.partition_ino = partition_ino
        self.quota_dir = quota_dir
        self.ranges: frozenset[int] = frozenset()
        self.inodes = CachedInodes(quota_dir)
        self.ended = False
        self.used_at = remote.clock.monotonic()
        self.directory_misses: Counter[int] = Counter()
        self._remote = remote
        self._policy = policy
        self._wanted: set[int] = set()
        """The ranges to ask for with the next renewal."""
        self._renewed_at = float("-inf")
        self._wake = asyncio.Event()
        """Set to make `run` renew or release the lease without waiting for the interval."""

    def is_valid(self, now: float) -> bool:
        """Return whether the metaserver certainly still honors the lease at the monotonic time `now`."""
        return not self.ended and now - self._renewed_at < LEASE_VALID_SECONDS

    def request(self, range_index: int) -> None:
        """Ask the metaserver, in the background, to add a range of inode numbers to this read lease.

        A lease that already has the maximum number of ranges ends instead, so that a new one can replace it.
        """
        if len(self.ranges | self._wanted | {range_index}) > MAX_READ_RANGES:
            self.end()
        elif range_index not in self.ranges:
            self._wanted.add(range_index)
            self.used_at = self._remote.clock.monotonic()
            self._wake.set()

    def end(self) -> None:
        """Stop using the lease and drop its cache. `run` then releases it."""
        self.ended = True
        self.ranges = frozenset()
        self.inodes = CachedInodes(self.quota_dir)
        self._wake.set()

    def on_recalled(self, ino: int) -> None:
        """End the lease because a command needs to change an inode, and do not lease its range again for a while."""
        self._policy.on_contention(self.quota_dir, read_range_of(ino), self._remote.clock.monotonic())
        self.end()

    async def run(self) -> None:
        """Acquire and renew the lease until it ends, and then release it. After a failure it is left to expire."""
        watching: asyncio.Task[None] | None = None
        try:
            with suppress(CurveError, OSError):
                while not self.ended:
                    await self._renew()
                    if watching is None and self.id:
                        watching = asyncio.create_task(self._watch())
                    with suppress(TimeoutError):
                        async with asyncio.timeout(_RENEW_INTERVAL):
                            await self._wake.wait()
                    if self._remote.clock.monotonic() - self.used_at > IDLE_TIMEOUT:
                        self.end()
                if self.id:
                    await self._remote.execute(self.partition_ino, ReleaseReadLease(self.id))
        finally:
            self.end()
            if watching is not None:
                watching.cancel()

    async def _renew(self) -> None:
        """Acquire or renew the lease, and ask for the wanted ranges. The metaserver leaves out the contended ones."""
        wanted = sorted(self._wanted)
        requested_at = self._remote.clock.monotonic()
        self._wake.clear()
        reply = await self._remote.execute(self.partition_ino, AcquireReadLease(self.quota_dir, self.id, wanted))
        self._wanted.difference_update(wanted)
        for range_index in wanted:
            if range_index not in reply.ranges:
                self._policy.on_contention(self.quota_dir, range_index, requested_at)
        # The metaserver has refused to grant or renew the lease.
        if not reply.lease:
            self.end()
            return
        # Record the ID even if the lease has ended during the request, so that `run` releases it.
        self.id = reply.lease
        if not self.ended:
            self.ranges = frozenset(reply.ranges)
            self._renewed_at = requested_at

    async def _watch(self) -> None:
        """End the lease when a command needs it, or when recalls can no longer be received."""
        with suppress(CurveError, OSError):
            while not self.ended:
                reply = await self._remote.query(self.partition_ino, WatchLease(self.id))
                if reply.recalled_ino is not None:
                    self.on_recalled(reply.recalled_ino)
                    break
        self.end()
