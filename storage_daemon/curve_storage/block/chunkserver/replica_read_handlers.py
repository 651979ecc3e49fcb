"""Serve the reads that clients send to their nearest replica, and the read indexes that make them linearizable.

1. The client asks the leader for a *read index*, a log index that includes every committed write. A volume's only
   writer also gets a *read lease*, the promise that no other node writes for a while, so that it can reuse the index.
2. It sends its reads with that index to a replica, which answers once it has applied the index.

A replica's files can be ahead of its applied entries after a restart, a Raft snapshot or a *fetch* of blocks from a
peer. Each such event changes its *stamp*, a random number. A client must learn the stamp before it asks for the index,
so a matching stamp means that the index includes whatever the event has brought.

A client repeats a read at the leader after any error here, so a replica simply refuses whatever it is not sure of.

A client is not trusted with the index. One that sends a wrong index gets outdated data of its own volume, but never
makes a replica apply an entry. Nor can it read files that are ahead of the log, where a clone could find what was later
written to its source. A replica therefore *confirms* each new stamp before it serves data: it gets a read index for
itself, and applies it.
"""

import asyncio
import secrets
from time import perf_counter
from typing import Final

import msgspec

from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk.chunk_file import read_buffer
from curve_storage.block.chunkserver.handler_context import HandlerContext
from curve_storage.block.chunkserver.leader_client import LeaderClient
from curve_storage.block.chunkserver.messages import decode
from curve_storage.block.chunkserver.read_handlers import ReadHandlers, check_batch, check_epoch
from curve_storage.block.chunkserver.read_leases import ReadLeases
from curve_storage.block.chunkserver.statistics import IoStatistics
from curve_storage.errors import InvalidArgument, Unavailable
from curve_storage.wire.messages import Extent, VectorMeta, unpack_vector
from curve_storage.wire.replica_reads import REPLICA_READ_PREFIX, STAMP, ReadIndexReply, ReadIndexRequest
from curve_storage.wire.server import Request
from curve_storage.wire.token import VOLUME

_POLL_SECONDS: Final = 0.001
_MAX_POLLS: Final = 50
"""How often a read checks whether the replica has applied its index. Polling adds no work to applying an entry."""

_PREFIX_SIZE: Final = REPLICA_READ_PREFIX.size
_unpack_prefix: Final = REPLICA_READ_PREFIX.unpack_from
_pack_stamp: Final = STAMP.pack


class ReplicaReadHandlers:
    """The handlers for READ_INDEX, which the leader serves, and REPLICA_READ, which any replica serves."""

    def __init__(
        self,
        context: HandlerContext,
        reads: ReadHandlers,
        leases: ReadLeases,
        leaders: LeaderClient,
        statistics: IoStatistics,
    ) -> None:
        self._context = context
        self._host = context.host
        self._reads = reads
        self._leases = leases
        self._leaders = leaders
        self._statistics = statistics

    # ---- At the leader

    def read_index(self, request: Request) -> None:
        meta = decode(ReadIndexRequest, request.meta)
        if request.identity is not None:
            request.identity.check(VOLUME, meta.volume, write=meta.wants_lease, epoch=meta.epoch)
        copyset = self._context.leading_copyset(meta.group)
        if self._reads.may_read_now(meta.group):
            self._reply_with_index(request, copyset, meta)
        else:
            self._context.spawn(request, self._read_index_after_barrier(request, copyset, meta))

    async def _read_index_after_barrier(self, request: Request, copyset: Copyset, meta: ReadIndexRequest) -> None:
        await self._host.read_barrier(meta.group)
        self._reply_with_index(request, copyset, meta)

    def _reply_with_index(self, request: Request, copyset: Copyset, meta: ReadIndexRequest) -> None:
        check_epoch(copyset, VectorMeta(meta.group, meta.volume, meta.epoch, meta.generation, 0, 0))
        # `generation` counts the opens for writing within an epoch, so only the newest writer gets a lease.
        has_lease = meta.wants_lease and not copyset.writers.is_fenced(meta.volume, meta.epoch, meta.generation)
        if has_lease:
            self._leases.grant(meta.volume, meta.epoch)
        # Without further writes, the replica would learn only from the next heartbeat that the last one is committed.
        self._host.announce_commit(meta.group, meta.replica)
        request.reply(msgspec.msgpack.encode(ReadIndexReply(copyset.applied, has_lease)))

    # ---- At any replica

    def read(self, request: Request) -> None:
        """Serve a batch of reads in one reply. Chunks that were never written read as zeros."""
        started = perf_counter()
        index, stamp = _unpack_prefix(request.meta)
        meta, extents = unpack_vector(request.meta[_PREFIX_SIZE:])
        total = check_batch(extents)
        if meta.sn:
            raise InvalidArgument("snapshots are read only from the leader", todo="Use CHUNK_READ")
        copyset = self._reads.check_reader(request, meta)
        if not self._check_stamp(request, copyset, stamp):
            return
        request.reserve_reply(total)
        target = memoryview(read_buffer(total))
        remaining: list[tuple[Extent, int]] | None = None
        if copyset.is_stamp_confirmed and has_applied(copyset, index):
            remaining = self._reads.read_cached_extents(copyset, meta, extents, target)
            if not remaining:
                request.reply(_pack_stamp(stamp), target, flush=True)
                self._statistics.record_read(total, perf_counter() - started, len(extents))
                return
        work = self._read_slowly(request, copyset, meta, extents, target, remaining, started, index=index, stamp=stamp)
        self._context.spawn(request, work)

    async def _read_slowly(
        self,
        request: Request,
        copyset: Copyset,
        meta: VectorMeta,
        extents: list[Extent],
        target: memoryview,
        remaining: list[tuple[Extent, int]] | None,
        started: float,
        *,
        index: int,
        stamp: int,
    ) -> None:
        """Finish a read that waits for the disk, or, if `remaining` is None, first for the log to be applied."""
        if remaining is None:
            if not copyset.is_stamp_confirmed:
                await self._confirm_stamp(copyset, stamp)
            await self._wait_until_applied(copyset, index)
            check_epoch(copyset, meta)
            if not self._check_stamp(request, copyset, stamp):
                return
            remaining = self._reads.read_cached_extents(copyset, meta, extents, target)
        await self._reads.read_remaining_extents(copyset, meta, target, remaining)
        # The stamp has changed if this read, or anything else in the meantime, has fetched blocks from a peer.
        if self._check_stamp(request, copyset, stamp):
            request.reply(_pack_stamp(stamp), target, flush=True)
            self._statistics.record_read(len(target), perf_counter() - started, len(extents))

    async def _confirm_stamp(self, copyset: Copyset, stamp: int) -> None:
        """Wait until the replica has applied every entry whose effects its files can have had when it chose `stamp`."""
        group = copyset.group
        if copyset.leader:
            await self._host.read_barrier(group)
        else:
            leader = self._host.status(group).leader
            index = await self._leaders.read_index(group, leader=leader, follower=self._host.member_id)
            await self._wait_until_applied(copyset, index)
        # Every fetch changes the stamp, so there has been none in the meantime if it is still the same.
        if copyset.stamp == stamp:
            copyset.is_stamp_confirmed = True
            # Reads of chunks with snapshots wait for the log after a fetch too (see `layered_read`). They now need not.
            copyset.confirmed_fetches = copyset.fetches

    def _check_stamp(self, request: Request, copyset: Copyset, stamp: int) -> bool:
        """Return whether the request has the replica's stamp. If not, answer it with that stamp and no data.

        Raises:
            Unavailable: The replica is damaged, or is being replaced or removed.
        """
        if copyset.chunks.removed or not self._host.is_intact(copyset.group):
            raise _cannot_serve_error(copyset, "is out of service")
        # An event that outdates the stamp resets it to 0.
        if not copyset.stamp:
            copyset.stamp = secrets.randbits(63) + 1
        if stamp != copyset.stamp:
            request.reply(_pack_stamp(copyset.stamp), flush=True)
            return False
        return True

    async def _wait_until_applied(self, copyset: Copyset, index: int) -> None:
        for _ in range(_MAX_POLLS):
            await asyncio.sleep(_POLL_SECONDS)
            if has_applied(copyset, index):
                return
        raise _cannot_serve_error(copyset, "is behind in applying the Raft log")


def has_applied(copyset: Copyset, index: int) -> bool:
    return copyset.applied >= index


def _cannot_serve_error(copyset: Copyset, reason: str) -> Unavailable:
    return Unavailable(
        f"cannot serve the read: this replica {reason}",
        where=f"copyset {copyset.group:#x}",
        todo="Read from the leader",
    )
