"""Send requests to the partitions of one file system, and retry them until they are answered.

Commands are numbered so that retries are applied exactly once. See `fs.metadata.sessions`.
"""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Callable, Container
from pathlib import Path
from typing import Final

from curve_storage.aio import eager
from curve_storage.client.cluster import Cluster
from curve_storage.client.copyset_client import ANY_LENGTH, GroupCaller
from curve_storage.client.sequence import Attempts, Sequence
from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.errors import Cancelled, CurveError, Unavailable
from curve_storage.fs.client.kept_writes import Aside
from curve_storage.fs.client.meta.access_grant import FileGrant
from curve_storage.fs.protocol.model import NODE_BITS, ROOT
from curve_storage.fs.protocol.requests import (
    LEASE_TTL,
    META_OP,
    META_READ,
    Command,
    Head,
    Leased,
    Query,
    Recall,
    RecallReservations,
    Renew,
    Reply,
    SetQuota,
    Write,
    decode_reply,
    encode,
)
from curve_storage.wire.messages import group_id

ANY_ERRNO: Final = range(4096)
_RESERVATION_POLL_SECONDS: Final = 0.05
_WORDS: Final = {META_OP: "metadata command", META_READ: "metadata query"}


class Partitions:
    """session: the mount's id, 0 for an administrator. patience: seconds for a request, None without end. settled: see
    `Head`. Requests raise OSError for an errno that is not `expected`, and what `GroupCaller.call` raises."""

    aside: Aside | None = None
    """Where refused writes are kept. Without it they are dropped."""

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
        """A node's number for each partition, by which requests find it."""
        return [number << NODE_BITS | ROOT for number in self._groups]

    async def ask(self, node: int, query: Query, *, expected: Container[int] = ()) -> Reply:
        """node: any of the partition."""
        await eager.in_a_task()
        head = self._head(node)
        packed, payload = head.pack(), encode(query)

        def pack(generation: int, failed: CurveError | None) -> bytes:
            return packed

        while True:
            answer = await self.calls.call(META_READ, head.group, pack, payload, length=ANY_LENGTH)
            if (reply := decode_reply(answer.payload)).leased is None:
                return checked(reply, expected)
            await self._wait_for(node, reply.leased)

    async def change(self, node: int, command: Command, unique: int = 0, *, expected: Container[int] = ()) -> Reply:
        """unique: the kernel's name for the request that this errand serves, and has answered when it is over."""
        await eager.in_a_task()
        while (reply := await self._attempt(self._head(node), command, unique)).leased is not None:
            if reply.leased.lease:
                await self._wait_for(node, reply.leased)
            else:
                await self._attempt(self._head(node), RecallReservations(reply.leased.node), 0)
                await asyncio.sleep(_RESERVATION_POLL_SECONDS)
        return checked(reply, expected)

    async def _attempt(self, head: Head, command: Command, unique: int) -> Reply:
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
            reply = decode_reply(answer.payload)
            kept = kept and reply.leased is None
            return reply
        finally:
            if kept:
                eager.when_over(lambda _: sequence.end(number))
            else:
                sequence.end(number)

    async def _wait_for(self, node: int, leased: Leased) -> None:
        """Recall a lease and wait until it has ended. `ino` is any inode of its partition."""
        key, deadline, ticked = self.calls.next_key(), self.calls.deadline(), self.clock.monotonic()
        reason, delay = f"mount {leased.session:016x} to release its lease, for at most {LEASE_TTL:g} s", 0.002
        try:
            while (await Partitions.ask(self, node, Recall(leased.lease, leased.node))).more:
                await self.calls.pause(key, delay, deadline, reason, Unavailable(reason))
                delay = min(1.5 * delay, 0.1)
                if self.clock.monotonic() - ticked >= 1.0:
                    # Send a command that changes nothing. If no mount is active, nothing else advances the partition's
                    # clock.
                    ticked = self.clock.monotonic()
                    await Partitions.change(self, node, Renew() if self.session else SetQuota(None, None))
        finally:
            self._stall.done(key)

    def carries(self, node: int, end: int) -> bool:
        """Whether `carry` may be called now, for data of this file that end at this offset."""
        return False

    def carry(self, command: Write, unique: int) -> Reply | None:
        """As `change`, but its records have all their data, up to CARRIED. None: nothing was done, the store has to
        get them first."""
        return None

    async def sync(self, node: int) -> None:
        """All changes so far are durable. EIO: some of this node are lost."""

    def keep_aside(self, path: Path) -> None:
        """Keeps a refused journal or stage for the administrator."""
        if self.aside is not None:
            self.aside.keep(path)

    def tell_loss(self, node: int) -> None:
        """EIO, once, when changes of this node were lost."""

    def _head(self, node: int) -> Head:
        partition = node >> NODE_BITS
        if partition not in self._groups:
            raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
        return Head(self._groups[partition], self._grant.filesystem.id, partition, self.session)

    def stop(self) -> None:
        """Nothing more is sent: answers that this process has not passed on stay for its successor."""
        self.calls.die(Cancelled("the file system is closed", where=self._grant.where))

    async def close(self) -> None:
        await self.calls.close(Cancelled("the file system is closed", where=self._grant.where))


def checked(reply: Reply, expected: Container[int]) -> Reply:
    """Return the reply, or raise its errno as OSError unless that is in `expected`."""
    if reply.errno and reply.errno not in expected:
        raise OSError(reply.errno, os.strerror(reply.errno))
    return reply
