"""Answer queries from the read leases of a mount, and fill those leases with the replies of the metaservers.

A read lease covers *ranges* of adjacent inode numbers. While it is valid, no mount can change those inodes.

Each lease belongs to one quota directory, and has its own cache. A command that needs one of its inodes makes it end,
which drops that whole cache. `ReadPolicy` decides when a range has been read enough to be worth leasing.

Files that were created together have adjacent numbers and tend to be read together. After cache misses, the mount
therefore *prefetches* a whole *group* of adjacent inodes: the listings of its directories, or the *slices* of its small
files, which say where their data is.
"""

import asyncio
import errno
from collections import deque
from collections.abc import Callable, Container
from typing import Final, cast

from curve_storage.aio.tasks import TaskSet
from curve_storage.fs.client.meta.client import RemoteMetadataClient, check_errno
from curve_storage.fs.client.read_cache.inodes import is_leasable
from curve_storage.fs.client.read_cache.lease import ReadLease
from curve_storage.fs.client.read_cache.policy import ReadPolicy
from curve_storage.fs.protocol.model import ROOT_INO, Inode, partition_ino_of
from curve_storage.fs.protocol.requests.base import BaseQuery, InodeReply, LeaseConflict, Reply
from curve_storage.fs.protocol.requests.codec import queries_where
from curve_storage.fs.protocol.requests.directories import (
    INODES_PER_LISTING_GROUP,
    GetListings,
    ListDirectory,
    ListReply,
    Lookup,
)
from curve_storage.fs.protocol.requests.read_leases import MAX_READ_LEASES_PER_MOUNT, ReleaseReadLease, read_range_of
from curve_storage.fs.protocol.requests.slices import FILES_PER_GROUP, GetSlices, GetSmallFiles, SlicesReply
from curve_storage.units import MiB

MAX_MEMORY: Final = 32 * MiB
"""The memory limit, in bytes, for the caches of all read leases. Beyond it, the largest lease ends."""
MISSES_BEFORE_LISTING: Final = 3
"""After this many cache misses in a group of directories with adjacent inode numbers, all of them are listed."""
_CACHED_QUERIES: Final = queries_where(lambda traits: traits.read_cache)
_RECENT_GROUPS: Final = 8
"""How many recently read groups of FILES_PER_GROUP adjacent inode numbers are remembered."""
_MAX_PREFETCH_DISTANCE: Final = 2
"""The largest distance from a recent read, in groups of FILES_PER_GROUP inodes, at which files are prefetched."""


class ReadCache:
    """The read leases of one mount. It acquires none until `enabled` is set.

    Attributes:
        hits: The number of queries that were answered from memory.
        misses: The number of lookups, listings and requests for inodes or slices that went to the metaservers.
        on_prefetched: Called with the small files that are likely to be read soon, in the likely order.
    """

    def __init__(self, remote: RemoteMetadataClient) -> None:
        self.enabled = False
        self.hits = self.misses = 0
        self.on_prefetched: Callable[[list[SlicesReply]], None] | None = None
        self._remote = remote
        self._now = remote.clock.monotonic
        self._policy = ReadPolicy()
        self._leases: dict[ReadLease, asyncio.Task[None]] = {}
        self._tasks = TaskSet()
        self._opened_groups: deque[int] = deque(maxlen=_RECENT_GROUPS)
        """The groups of inode numbers in which the slices of a file were recently missing."""
        self._fetched_groups: deque[int] = deque(maxlen=_RECENT_GROUPS)
        """The groups whose small files were recently prefetched, so that another miss does not fetch them again."""

    def answer[ReplyT: Reply](self, ino: int, query: BaseQuery[ReplyT]) -> ReplyT | None:
        """Return the reply to a query about an inode if it is cached. The caller must not modify the reply."""
        reply = self._find_reply(ino, query)
        if reply is not None:
            self.hits += 1
        return reply

    def _find_reply[ReplyT: Reply](self, ino: int, query: BaseQuery[ReplyT]) -> ReplyT | None:
        for lease in self._leases:
            inode = lease.inodes.by_ino.get(ino)
            if inode is not None:
                now = self._now()
                if not lease.is_valid(now) or self._remote.calls.fatal_error is not None:
                    return None
                reply = lease.inodes.answer(inode, query)
                if reply is not None:
                    lease.used_at = now
                return cast("ReplyT | None", reply)
        return None

    async def fetch[ReplyT: Reply](self, ino: int, query: BaseQuery[ReplyT], expected: Container[int]) -> ReplyT:
        """Send a query to the metaserver, and cache the parts of the reply that the mount's read leases protect.

        It also requests the read leases under which such queries could be answered from memory. An errno in the reply
        is raised as OSError, unless it is in `expected`.
        """
        if not self.enabled or type(query) not in _CACHED_QUERIES:
            return await self._remote.query_partition(ino, query, expected=expected)
        self.misses += 1
        if await self._prefetch(ino, query) and (cached := self._find_reply(ino, query)) is not None:
            return check_errno(cached, expected)
        # Only what was leased before the query was sent can be cached. Anything else may change before the reply
        # arrives.
        leased_before = [(lease, lease.ranges, ino in lease.inodes.by_ino) for lease in self._leases]
        reply = await self._remote.query_partition(ino, query, expected=expected)
        for lease, ranges, was_cached in leased_before:
            if not lease.ended:
                _add_reply(lease, ranges, was_cached, query, reply)
        if leased_before:
            self._bound_memory()
        if isinstance(reply, InodeReply) and reply.inode is not None:
            self._request_leases(ino, reply.inode, reply)
        return reply

    async def _prefetch(self, ino: int, query: object) -> bool:
        """After a cache miss, fetch what similar queries about nearby inodes will need. Return whether it did."""
        if isinstance(query, (Lookup, ListDirectory)):
            return await self._prefetch_listings(ino)
        # Only the request for the first page of the first chunk shows that a file is being read from its start.
        return isinstance(query, GetSlices) and not (query.chunk or query.after) and await self._prefetch_files(ino)

    async def _prefetch_listings(self, directory: int) -> bool:
        """Count a cache miss in a directory, and return whether this has fetched the listings of its group.

        Each lease fetches them once, on miss number MISSES_BEFORE_LISTING in that group of inode numbers.
        """
        group = directory // INODES_PER_LISTING_GROUP
        leases = self._find_covering_leases(directory)
        for lease, _ in leases:
            lease.directory_misses[group] += 1
        if not any([lease.directory_misses[group] == MISSES_BEFORE_LISTING for lease, _ in leases]):
            return False
        # A full cache ends a lease. Without this limit, a program that uses a few files in each of many directories
        # would keep losing its cache to entries that it never needs.
        if self._memory_estimate() > MAX_MEMORY // 2:
            return False
        reply = await self._remote.query_partition(directory, GetListings(directory))
        for lease, ranges in leases:
            if not lease.ended:
                lease.inodes.add_listings(reply, ranges)
        self._bound_memory()
        return True

    async def _prefetch_files(self, ino: int) -> bool:
        """Fetch all small files near an inode if files near it have just been read too. Return whether it did.

        Programs read the files of a directory in roughly the order of their creation, or in the reverse order.
        """
        group = ino // FILES_PER_GROUP
        is_near = any([abs(group - each) <= _MAX_PREFETCH_DISTANCE for each in self._opened_groups])
        if group not in self._opened_groups:
            self._opened_groups.append(group)
        leases = self._find_covering_leases(ino)
        if not (is_near and leases) or group in self._fetched_groups:
            return False
        self._fetched_groups.append(group)
        reply = await self._remote.query_partition(ino, GetSmallFiles(ino))
        for lease, ranges in leases:
            if not lease.ended:
                lease.inodes.add_files(reply, ranges)
        self._bound_memory()
        if self.on_prefetched is not None:
            # A reader that enters a group in its upper half is probably moving towards lower inode numbers.
            is_descending = ino % FILES_PER_GROUP >= FILES_PER_GROUP // 2
            self.on_prefetched(list(reversed(reply.files)) if is_descending else reply.files)
        return True

    def _find_covering_leases(self, ino: int) -> list[tuple[ReadLease, frozenset[int]]]:
        """Return the leases on an inode's range, each with the ranges that it has now."""
        return [(each, each.ranges) for each in self._leases if read_range_of(ino) in each.ranges]

    def _request_leases(self, queried_ino: int, inode: Inode, reply: Reply) -> None:
        """Count a reply towards the ranges of the inode that was asked about and of the inodes that were returned."""
        # No read lease protects the root directory, an unlinked inode or one under a write lease. Queries about them
        # could never be answered from memory, so they do not count.
        if queried_ino == ROOT_INO or not is_leasable(inode):
            return
        inos = [each.inode.ino for each in reply.entries] if isinstance(reply, ListReply) else [inode.ino]
        # A partition is identified by one of its inode numbers.
        partition_ino = partition_ino_of(inode.ino)
        now = self._now()
        lease = self._find_lease(partition_ino, inode.quota_dir)
        for range_index in sorted({read_range_of(each) for each in [queried_ino, *inos]}):
            if lease is not None and range_index in lease.ranges:
                continue
            # A lookup or a listing can be answered from memory only if its directory is cached, so all returned inodes
            # count for the range of the queried inode. Any other range counts only the inodes within it.
            is_queried = range_index == read_range_of(queried_ino)
            counted = inos if is_queried else [each for each in inos if read_range_of(each) == range_index]
            if self._policy.on_read(inode.quota_dir, range_index, counted, now):
                lease = lease or self._start_lease(partition_ino, inode.quota_dir)
                if lease is not None:
                    lease.request(range_index)

    def _find_lease(self, partition_ino: int, quota_dir: int) -> ReadLease | None:
        for lease in self._leases:
            if lease.partition_ino == partition_ino and lease.quota_dir == quota_dir and not lease.ended:
                return lease
        return None

    def _start_lease(self, partition_ino: int, quota_dir: int) -> ReadLease | None:
        if not self.enabled or len(self._leases) >= MAX_READ_LEASES_PER_MOUNT:
            return None
        lease = ReadLease(self._remote, self._policy, partition_ino, quota_dir)
        task = self._leases[lease] = self._tasks.spawn(lease.run())
        task.add_done_callback(lambda _: self._leases.pop(lease))
        return lease

    def _memory_estimate(self) -> int:
        return sum([each.inodes.memory_estimate for each in self._leases])

    def _bound_memory(self) -> None:
        """End the lease with the largest cache if all caches together exceed MAX_MEMORY."""
        if self._memory_estimate() > MAX_MEMORY:
            max(self._leases, key=lambda each: each.inodes.memory_estimate).end()

    def on_command(self, ino: int) -> None:
        """Record that this mount changes an inode, which restarts the count of reads that leads to a read lease."""
        self._policy.on_change(read_range_of(ino))

    async def resolve_conflict(self, ino: int, conflict: LeaseConflict) -> None:
        """Release a read lease of this mount that has blocked one of its own commands in the partition of `ino`."""
        for lease, task in list(self._leases.items()):
            if lease.partition_ino == partition_ino_of(ino) and lease.id == conflict.lease:
                lease.on_recalled(conflict.ino)
                await asyncio.wait([task])
                return
        # No lease has this ID. The reply that grants it may still be on its way, and must not make it valid after its
        # release, so end all leases that are still waiting for their ID.
        for lease in self._leases:
            if not lease.id:
                lease.end()
        await self._remote.execute(ino, ReleaseReadLease(conflict.lease))

    async def release_all(self) -> None:
        """Release all leases and stop acquiring new ones."""
        self.enabled = False
        for lease in self._leases:
            lease.end()
        if self._leases:
            await asyncio.wait(list(self._leases.values()))

    def stop(self) -> None:
        self.enabled = False
        self._tasks.cancel()


def _add_reply(lease: ReadLease, ranges: frozenset[int], was_cached: bool, query: object, reply: Reply) -> None:
    """Cache a reply. When its query was sent, `ranges` were leased and, with `was_cached`, its inode was cached."""
    if isinstance(query, ListDirectory) and isinstance(reply, ListReply):
        lease.inodes.add_page(query, reply, ranges)
    elif isinstance(reply, InodeReply):
        if reply.inode is not None:
            lease.inodes.add_inode(reply.inode, ranges)
        # The reply to a lookup lacks the directory's inode. Only if that was cached is the lease known to protect its
        # names. The inode number 0 records that the name does not exist.
        if isinstance(query, Lookup) and was_cached and (reply.inode is not None or reply.errno == errno.ENOENT):
            lease.inodes.add_name(query.parent, query.name, 0 if reply.inode is None else reply.inode.ino)
