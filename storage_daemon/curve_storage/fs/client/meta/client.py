"""The interface to a file system's metadata, and the client that sends every request to the metaservers.

Commands are numbered so that retries are applied exactly once. See `fs.metadata.sessions`.
"""

from __future__ import annotations

import asyncio
import errno
import os
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Container
from pathlib import Path
from typing import Final

from curve_storage.aio import eager
from curve_storage.client.cluster import Cluster
from curve_storage.client.copyset_client import ANY_LENGTH, GroupCaller
from curve_storage.client.sequence import Attempts, Sequence
from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.clock import Clock
from curve_storage.errors import Cancelled, CurveError, Unavailable
from curve_storage.fs.client.kept_writes import Aside
from curve_storage.fs.client.meta.access_grant import FileGrant
from curve_storage.fs.protocol.model import NODE_BITS, ROOT
from curve_storage.fs.protocol.requests import (
    LEASE_TTL,
    META_OP,
    META_READ,
    BaseCommand,
    BaseQuery,
    Head,
    InodeReply,
    Leased,
    Recall,
    RecallReservations,
    Renew,
    ReplyT,
    SetQuota,
    Write,
    decode_reply,
    encode,
)
from curve_storage.wire.messages import group_id

ANY_ERRNO: Final = range(4096)
_RESERVATION_POLL_SECONDS: Final = 0.05
_WORDS: Final = {META_OP: "metadata command", META_READ: "metadata query"}


class MetadataClient(ABC):
    """Runs queries and commands on the metadata of one file system.

    `RemoteMetadataClient` sends each request to the metaservers. `WriteBehindClient` wraps it and serves requests for
    leased inodes locally. The methods about journals default to the behaviour of a client that has none.

    A request raises OSError if its reply has an errno that is not in `expected`, and CurveError if it gets no reply.

    Attributes:
        session: The mount's ID, or 0 for an administrator.
        calls: The transport to the metaservers. It also records the error that has stopped the client.
    """

    session: int
    clock: Clock
    calls: GroupCaller
    aside: Aside | None = None
    """Where rejected writes are kept for export. Without it they are dropped."""

    @property
    @abstractmethod
    def firsts(self) -> list[int]:
        """One inode number for each partition, with which a request can be addressed to that partition."""

    @abstractmethod
    async def ask(self, node: int, query: BaseQuery[ReplyT], *, expected: Container[int] = ()) -> ReplyT:
        """Run a query. `ino` is the inode that it concerns, or otherwise any inode of the partition."""

    @abstractmethod
    async def change(
        self, node: int, command: BaseCommand[ReplyT], unique: int = 0, *, expected: Container[int] = ()
    ) -> ReplyT:
        """Run a command exactly once.

        `request_id` identifies the FUSE request that the calling coroutine serves, or is 0. The reply stays cached
        under that ID until the coroutine has finished, so that the next data process gets the same reply.
        """

    @abstractmethod
    def stop(self) -> None:
        """Stop sending. Replies that the kernel has not received stay cached for the next data process."""

    def carries(self, node: int, end: int) -> bool:
        """Return whether `journal_with_data` may be called now for data of this file that ends at offset `end`."""
        return False

    def carry(self, command: Write, unique: int) -> InodeReply | None:
        """Journal a write whose slices contain their data, which may be up to MAX_JOURNALED_DATA bytes.

        Returns None if nothing was done. The caller must then upload the data and use `execute`.
        """
        return None

    async def sync(self, node: int) -> None:
        """Wait until all changes so far are durable. Raises EIO if journaled changes of this inode were lost."""
        return None

    def tell_loss(self, node: int) -> None:
        """Raise EIO, once, if journaled changes of this inode were lost."""
        return None

    def keep_aside(self, path: Path) -> None:
        """Keep a rejected journal or staging file for an administrator to export."""
        if self.aside is not None:
            self.aside.keep(path)


class Partitions(MetadataClient):
    """Sends each request to the leader of its partition, and retries until it is answered.

    `timeout` limits each request, in seconds; None retries forever.

    Attributes:
        settled: Returns the current value for `RequestHeader.settled`.
    """

    on_own_lease: Callable[[int, Leased], Awaitable[None]] | None = None
    """Resolves a conflict with a lease of this very mount, given an inode of the partition and the conflict."""

    def __init__(
        self, cluster: Cluster, grant: FileGrant, stall: StallMonitor, *, session: int = 0, patience: float | None
    ) -> None:
        self.session = session
        self.settled: Callable[[], bool] = lambda: False
        self.clock = cluster.clock
        self._grant = grant
        self._stall = stall
        self._groups = {each.number: group_id(each.pool_id, each.copyset_id) for each in grant.filesystem.partitions}
        self._sequences = {number: Sequence() for number in self._groups}
        self.calls = GroupCaller(cluster, grant, stall, patience=patience, words=_WORDS, member="metaserver")
        self.calls.start()
        grant.on_lost = self.calls.die

    @property
    def firsts(self) -> list[int]:
        return [number << NODE_BITS | ROOT for number in self._groups]

    @property
    def filesystem_id(self) -> int:
        return self._grant.filesystem.id

    async def ask(self, node: int, query: BaseQuery[ReplyT], *, expected: Container[int] = ()) -> ReplyT:
        await eager.in_a_task()
        head = self._head(node)
        packed, payload = head.pack(), encode(query)

        def pack(generation: int, failed: CurveError | None) -> bytes:
            return packed

        while True:
            answer = await self.calls.call(META_READ, head.group, pack, payload, length=ANY_LENGTH)
            if (reply := decode_reply(query, answer.payload)).leased is None:
                return checked(reply, expected)
            await self._wait_for(node, reply.leased)

    async def change(
        self, node: int, command: BaseCommand[ReplyT], unique: int = 0, *, expected: Container[int] = ()
    ) -> ReplyT:
        await eager.in_a_task()
        while (reply := await self._attempt(self._head(node), command, unique)).leased is not None:
            if reply.leased.lease:
                await self._wait_for(node, reply.leased)
            else:
                await self._attempt(self._head(node), RecallReservations(reply.leased.node), 0)
                await asyncio.sleep(_RESERVATION_POLL_SECONDS)
        return checked(reply, expected)

    async def _attempt(self, head: Head, command: BaseCommand[ReplyT], unique: int) -> ReplyT:
        sequence = self._sequences[head.partition]
        number = present = sequence.begin()
        attempts: Attempts | None = None

        def pack(generation: int, failed: CurveError | None) -> bytes:
            nonlocal attempts, present
            # A command that waits for disk space takes a new number. Otherwise the metaserver would have to cache the
            # replies to all later commands.
            if failed is not None:
                attempts = attempts or Attempts(sequence, number)
                present = attempts.failed(failed)
            return head._replace(
                generation=generation, number=present, low=sequence.low, unique=unique, settled=self.settled()
            ).pack()

        kept = bool(unique)
        try:
            answer = await self.calls.call(META_OP, head.group, pack, encode(command), length=ANY_LENGTH)
            reply = decode_reply(command, answer.payload)
            kept = kept and reply.leased is None
            return reply
        finally:
            if kept:
                eager.when_over(lambda _: sequence.end(number))
            else:
                sequence.end(number)

    async def _wait_for(self, node: int, leased: Leased) -> None:
        """Recall a lease and wait until it has ended. `ino` is any inode of its partition."""
        if leased.session == self.session and self.on_own_lease is not None:
            await self.on_own_lease(node, leased)
            return
        key, deadline, ticked = self.calls.next_key(), self.calls.deadline(), self.clock.monotonic()
        reason, delay = f"mount {leased.session:016x} to release its lease, for at most {LEASE_TTL:g} s", 0.002
        try:
            while (await self.ask(node, Recall(leased.lease, leased.node))).still_held:
                await self.calls.pause(key, delay, deadline, reason, Unavailable(reason))
                delay = min(1.5 * delay, 0.1)
                if self.clock.monotonic() - ticked >= 1.0:
                    ticked = self.clock.monotonic()
                    # Send a command that changes nothing. If no mount is active, nothing else advances the partition's
                    # clock.
                    if self.session:
                        await self.change(node, Renew())
                    else:
                        await self.change(node, SetQuota(None, None))
        finally:
            self._stall.done(key)

    def _head(self, node: int) -> Head:
        partition = node >> NODE_BITS
        if partition not in self._groups:
            raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
        return Head(self._groups[partition], self._grant.filesystem.id, partition, self.session)

    def stop(self) -> None:
        self.calls.die(Cancelled("the file system is closed", where=self._grant.where))

    async def close(self) -> None:
        await self.calls.close(Cancelled("the file system is closed", where=self._grant.where))


def checked(reply: ReplyT, expected: Container[int]) -> ReplyT:
    """Return the reply, or raise its errno as OSError unless that is in `expected`."""
    if reply.errno and reply.errno not in expected:
        raise OSError(reply.errno, os.strerror(reply.errno))
    return reply
