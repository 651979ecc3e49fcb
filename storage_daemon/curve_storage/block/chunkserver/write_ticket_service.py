"""Serve writes from mounts that have a write ticket instead of the volume's token (see `wire.write_tickets`).

The ticket becomes an ordinary write in the name of its issuer. This module checks that the mount may make it. It also
refuses a ticket that is known to be used or revoked, but the final decision on that is made when the write is applied,
by the copyset's `writer_table`.
"""

from crc32c import crc32c

from curve_storage.block.chunkserver.copyset import commands
from curve_storage.block.chunkserver.copyset.replicated_state import used_ticket_error
from curve_storage.block.chunkserver.service import ChunkService
from curve_storage.block.chunkserver.ticket_checks import REFUSED_TICKETS, TicketChecks
from curve_storage.errors import PermissionDenied
from curve_storage.wire import write_tickets
from curve_storage.wire.messages import ChunkMeta, MessageType
from curve_storage.wire.server import ANY, Request, Server
from curve_storage.wire.write_tickets import CHECKSUMS, Receipt


class WriteTicketService:
    """Serves the direct writes of mounts. It registers itself with `server` as the handler of TICKET_WRITE."""

    def __init__(self, chunks: ChunkService, server: Server) -> None:
        self._chunks = chunks
        self._checks = TicketChecks(server, "write", "Send the object to the object server")
        server.handle(MessageType.TICKET_WRITE, self.write, scope=ANY)

    def write(self, request: Request) -> None:
        """Propose a mount's write, and answer it with a receipt once it has been applied.

        Raises PermissionDenied if the ticket is forged, expired, used or revoked, or does not match the data.
        """
        write = self._authorize(request)
        # The state machine would refuse it too, but only after the data has reached every replica's disk.
        if self._chunks.context.leading_copyset(write.group).writers.has_applied(write):
            REFUSED_TICKETS.labels("revoked").inc()
            raise used_ticket_error()
        before, after = CHECKSUMS.unpack_from(request.meta)
        if not _has_checksum(request.payload, before, after):
            raise self._checks.refusal(
                "checksum", "the data does not match its checksum, so the network may have corrupted it"
            )
        receipt = write_tickets.sign_receipt(Receipt(write, before, after), self._checks.keyring, request.identity)
        self._chunks.writes.propose_write(request, write, commands.ticket_write(write), self.write, receipt)

    def _authorize(self, request: Request) -> ChunkMeta:
        encoded = bytes(request.meta[CHECKSUMS.size :])
        try:
            ticket = write_tickets.verify_ticket(encoded, self._checks.keyring, request.identity)
        except PermissionDenied:
            REFUSED_TICKETS.labels("signature").inc()
            raise
        self._checks.check_expiry(ticket.expires)
        # A shorter write would leave blocks in the object that may hold the data of another file system.
        if len(request.payload) != ticket.write.length:
            raise self._checks.refusal("range", "the data does not fill exactly the range of the ticket")
        return ticket.write


def _has_checksum(data: memoryview, before: int, after: int) -> bool:
    return crc32c(data, before) == after
