"""What all write leases of one mount in one partition share: the connection, and the inode numbers for new files.

The metaserver grants those numbers in ranges, so that the mount can create files without asking it.
"""

import asyncio
from collections.abc import Callable

from curve_storage.fs.client.meta.client import ANY_ERRNO, RemoteMetadataClient
from curve_storage.fs.protocol.model import INO_BITS
from curve_storage.fs.protocol.requests.base import BaseCommand, BaseQuery, Reply
from curve_storage.fs.protocol.requests.leases import (
    INO_RANGE_SIZE,
    MAX_UNSENT_ENTRIES,
    LeaseGrant,
)


class InoPool:
    """The inode numbers of one partition that this process may assign to new inodes."""

    def __init__(self) -> None:
        self._ranges: list[range] = []

    @property
    def next(self) -> int:
        """The next unused inode number, or 0 if none is left."""
        return self._ranges[0].start if self._ranges else 0

    @property
    def is_low(self) -> bool:
        """Whether so few inode numbers are left that another range should be requested from the metaserver."""
        return sum(map(len, self._ranges)) < 2 * MAX_UNSENT_ENTRIES

    def consume(self) -> None:
        self._ranges[0] = self._ranges[0][1:]
        if not self._ranges[0]:
            del self._ranges[0]

    def add(self, grant: LeaseGrant) -> None:
        if grant.first_ino:
            self._ranges.append(range(grant.first_ino, grant.first_ino + INO_RANGE_SIZE))


class LeaseContext:
    """The connection, callbacks and inode numbers that all leases of one mount in one partition share.

    Args:
        partition_ino: Any inode number of the partition.
        on_contention: Called with the directory that another mount needs, or with 0 if it is no particular one.
        on_lost: Called with the inodes whose journaled changes were rejected.
    """

    def __init__(
        self,
        remote: RemoteMetadataClient,
        partition_ino: int,
        *,
        on_contention: Callable[[int], None],
        on_lost: Callable[[list[int]], None],
    ) -> None:
        self.filesystem = remote.filesystem_id
        self.partition = partition_ino >> INO_BITS
        self.session = remote.session
        self.clock = remote.clock
        self.on_contention = on_contention
        self.on_lost = on_lost
        self.ino_pool = InoPool()
        self.newest_lease_id = 0
        """The highest lease ID that the partition has granted to this process."""
        self.acquiring = asyncio.Lock()
        self._remote = remote
        self._partition_ino = partition_ino

    async def send[ReplyT: Reply](self, command: BaseCommand[ReplyT]) -> ReplyT:
        """Send a command to the partition. An errno is returned in the reply; other failures raise CurveError."""
        return await self._remote.execute(self._partition_ino, command, expected=ANY_ERRNO)

    async def query[ReplyT: Reply](self, query: BaseQuery[ReplyT]) -> ReplyT:
        return await self._remote.query(self._partition_ino, query)

    def is_stopped(self) -> bool:
        return self._remote.calls.fatal_error is not None
