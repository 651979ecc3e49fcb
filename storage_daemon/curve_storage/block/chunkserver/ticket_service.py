"""Serve reads from clients that have a ticket instead of the volume's token (see `wire.tickets`).

A *ticket* is a permit for one range of a chunk, which an object server signs for a mount. A read may name two
*margins*: blocks directly before and after the requested data. The reply has only their checksums, with which the mount
can verify a checksum that covers more than it has read.

The object server may discard a range and reuse it for data that the mount must not see, which revokes the ticket (see
`ticket_revocations`). Revocation is therefore checked on a leader that has applied every acknowledged discard, and with
no `await` between that check and the reply. If the leader is not sure to be up to date, a *read barrier* waits until it
is.
"""

from time import perf_counter
from typing import Final

from curve_storage.block.chunkserver.copyset.layer_stack import PRESENT
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk.block_bitmap import mask_of
from curve_storage.block.chunkserver.disk.crc_combine import combine_checksums
from curve_storage.block.chunkserver.integrity.layered_read import locate
from curve_storage.block.chunkserver.service import ChunkService
from curve_storage.block.chunkserver.statistics import IoStatistics
from curve_storage.block.chunkserver.ticket_checks import REFUSED_TICKETS, TicketChecks
from curve_storage.consensus.api import Buffer, ConsensusHost
from curve_storage.errors import InvalidArgument, PermissionDenied, Unavailable
from curve_storage.units import BLOCK_SIZE
from curve_storage.wire import tickets
from curve_storage.wire.connection import LARGE_PAYLOAD
from curve_storage.wire.messages import ChunkMeta, MessageType
from curve_storage.wire.server import ANY, Request, Server
from curve_storage.wire.tickets import MARGIN_CHECKSUMS, READ, Ticket

_BLOCK_MASK: Final = BLOCK_SIZE - 1
_READ_SIZE: Final[int] = READ.size
_NO_CHECKSUMS: Final = MARGIN_CHECKSUMS.pack(0, 0)


class _Read:
    """An authorized read.

    Attributes:
        meta: The whole blocks to read from the chunk. The reply has their first `length` bytes.
        before: The length in bytes of the margin before those blocks.
        after: The length in bytes of the margin after them.
    """

    def __init__(self, ticket: Ticket, offset: int, length: int, before: int, after: int) -> None:
        self.started = perf_counter()
        self.ticket = ticket
        # The length is rounded up to whole blocks. The zeros are the sequence numbers that a write would carry.
        self.meta = ChunkMeta(
            ticket.group, ticket.chunk, ticket.volume, ticket.epoch, ticket.generation, ticket.offset + offset,
            (length + _BLOCK_MASK) & ~_BLOCK_MASK, 0, 0, 0,
        )  # fmt: skip
        self.length = length
        self.before = before
        self.after = after


class TicketService:
    """Serves reads from mounts that present a signed permit (ticket) for a range instead of the volume's token.

    It registers itself with `server` as the handler of TICKET_READ.
    """

    def __init__(self, host: ConsensusHost, chunks: ChunkService, statistics: IoStatistics, server: Server) -> None:
        self._host = host
        self._chunks = chunks
        self._statistics = statistics
        self._checks = TicketChecks(server, "read", "Ask the object server for a new ticket")
        server.handle(MessageType.TICKET_READ, self.read, scope=ANY)

    def read(self, request: Request) -> None:
        """Serve a mount's direct read of a chunk range, for which an object server has signed a permit (ticket).

        Raises PermissionDenied if the ticket is forged, expired or revoked, or does not cover the range.
        """
        read = self._authorize(request)
        copyset = self._chunks.context.leading_copyset(read.ticket.group)
        request.reserve_reply(read.meta.length)
        if self._is_up_to_date(copyset):
            self._check_not_revoked(copyset, read.ticket)
            data = self._chunks.reads.read_without_waiting(copyset, read.meta)
            if data is not None:
                self._reply(request, copyset, read, data)
                return
        self._chunks.context.spawn(request, self._read_slow_path(request, copyset, read))

    async def _read_slow_path(self, request: Request, copyset: Copyset, read: _Read) -> None:
        meta = read.meta
        if not self._is_up_to_date(copyset):
            await self._host.read_barrier(meta.group)
        data = await self._chunks.reads.read_range(copyset, meta, meta.chunk, meta.offset, meta.length)
        # The range may have been discarded and reused during the read, so revocation is checked afterwards. A read also
        # repairs corrupt blocks from other replicas. If one of those leads by now, the repair may have fetched data
        # written after a discard that this replica does not know of. It must therefore prove again that it leads.
        if not self._is_up_to_date(copyset):
            await self._host.read_barrier(meta.group)
        if self._chunks.context.leading_copyset(meta.group) is not copyset or copyset.applied_term != copyset.term:
            raise Unavailable(
                "read failed: the copyset's leader has changed", where=f"chunk {meta.chunk}", todo="Retry"
            )
        self._check_not_revoked(copyset, read.ticket)
        self._reply(request, copyset, read, data)

    def _is_up_to_date(self, copyset: Copyset) -> bool:
        """Return whether this replica has certainly applied every acknowledged mutation."""
        # A leader that has applied an entry of its own term has applied all those of its predecessors. The lease
        # guarantees that it has no successor yet.
        return copyset.applied_term == copyset.term and self._host.lease_valid(copyset.group)

    def _authorize(self, request: Request) -> _Read:
        offset, length, before, after = READ.unpack_from(request.meta)
        try:
            ticket = tickets.verify(bytes(request.meta[_READ_SIZE:]), self._checks.keyring, request.identity)
        except PermissionDenied:
            REFUSED_TICKETS.labels("signature").inc()
            raise
        self._checks.check_expiry(ticket.expires)
        if before > offset or offset + length + after > ticket.length:
            raise self._checks.refusal("range", "the range is outside the ticket")
        # The range may end within a block, unless a margin follows it.
        is_misaligned = (offset | before | after) & _BLOCK_MASK or (after and length & _BLOCK_MASK)
        if not length or is_misaligned:
            raise InvalidArgument(
                f"read refused: the range is empty or not aligned to blocks of {BLOCK_SIZE} bytes",
                todo="Upgrade the client",
            )
        return _Read(ticket, offset, length, before, after)

    def _check_not_revoked(self, copyset: Copyset, ticket: Ticket) -> None:
        if self._chunks.revocations.is_revoked(ticket, copyset.term, copyset.writers):
            raise self._checks.refusal("revoked", "the ticket's range may have been freed, or its issuer was fenced")

    def _reply(self, request: Request, copyset: Copyset, read: _Read, data: Buffer) -> None:
        checksums = _margin_checksums(copyset, read) if read.before or read.after else _NO_CHECKSUMS
        # The rest of the last block is not part of the ticket's range.
        request.reply(checksums, data if len(data) == read.length else memoryview(data)[: read.length], flush=True)
        # Despite `flush=True`, the reply may wait for those to other requests that have arrived together with this one.
        # A large reply is sent without that wait, which frees its buffer for the next read.
        if read.length >= LARGE_PAYLOAD:
            request.flush()
        self._statistics.record_read(read.length, perf_counter() - read.started, 1)


def _margin_checksums(copyset: Copyset, read: _Read) -> bytes:
    """Combine the checksums of the margins from those of their blocks, without reading their data."""
    meta = read.meta
    file = meta.chunk
    start = meta.offset
    end = meta.offset + meta.length
    # With snapshots, the current (PRESENT) blocks of a chunk may be spread over several files (layers). The checksums
    # are provided only if one file has all of the range. With `_NO_CHECKSUMS`, the mount's verification fails, and it
    # reads through the object server instead.
    if meta.volume in copyset.layers.volumes:
        blocks = mask_of(start - read.before, read.before + meta.length + read.after)
        places = locate(copyset, meta.chunk, meta.volume, PRESENT, blocks)
        if len(places) != 1:
            return _NO_CHECKSUMS
        file, _ = places[0]
    chunk = copyset.chunks.get(file)
    # While writes wait for disk space, the file still has the checksums of earlier data.
    if chunk is None or (copyset.has_deferred_writes and file in copyset.deferred):
        return _NO_CHECKSUMS
    before = combine_checksums(chunk.table[(start - read.before) // BLOCK_SIZE : start // BLOCK_SIZE])
    after = combine_checksums(chunk.table[end // BLOCK_SIZE : (end + read.after) // BLOCK_SIZE])
    # A negative result means that one of the blocks has no checksum.
    return _NO_CHECKSUMS if before < 0 or after < 0 else MARGIN_CHECKSUMS.pack(before, after)
