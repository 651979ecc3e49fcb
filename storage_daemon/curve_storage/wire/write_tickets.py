"""Write tickets, with which the writer of a volume lets another client make one write in its name, and their receipts.

An object server issues them, so that mounts send objects directly to the chunkservers. Both tickets and receipts are
signed for one mount, as the tickets for reads are (see `tickets`).

A write ticket is the header of an ordinary write, including one of the issuer's sequence numbers. A copyset applies
each number at most once, and none of a writer that has been fenced. It decides that when it applies its log, so these
rules hold across elections and whatever the clocks say:

- A ticket that has been used changes nothing any more.
- A takeover of the volume revokes all tickets.
- The issuer revokes a single ticket by using its number for a discard.

The leader answers the write with a *receipt*, from which the issuer learns that the whole range has been written
durably, and with which checksum.
"""

from struct import Struct
from typing import Final, NamedTuple

from curve_storage.errors import PermissionDenied
from curve_storage.wire.messages import CHUNK, ChunkMeta
from curve_storage.wire.tickets import add_signature, is_signed
from curve_storage.wire.token import Keyring, TokenClaims

CHECKSUMS: Final = Struct("<II")
"""The parameters of a TICKET_WRITE, which the ticket follows: `checksum_before` and `checksum_after` of `Receipt`."""
_EXPIRY: Final = Struct("<d")
_TICKET_PURPOSE: Final = b"write"
_RECEIPT_PURPOSE: Final = b"receipt"


class WriteTicket(NamedTuple):
    """The permission to make exactly this write, until the cluster time `expires`."""

    write: ChunkMeta
    expires: float


class Receipt(NamedTuple):
    """A leader's confirmation that a write has been committed and applied.

    An object may need several writes. Each continues the checksum of the one before, so the last has that of all data.

    Attributes:
        checksum_before: The CRC32C of the object's data before this write, as the mount has stated it.
        checksum_after: That checksum continued over the written data, as the leader has verified it.
    """

    write: ChunkMeta
    checksum_before: int
    checksum_after: int


def sign_ticket(ticket: WriteTicket, keyring: Keyring | None, mount: TokenClaims | None) -> bytes:
    """Encode and sign a ticket, so that only the client with the token `mount` can use it."""
    return add_signature(_TICKET_PURPOSE, ticket.write.pack() + _EXPIRY.pack(ticket.expires), keyring, mount)


def verify_ticket(encoded: bytes, keyring: Keyring | None, mount: TokenClaims | None) -> WriteTicket:
    """Check the signature of a ticket and decode it. The caller must check its expiry. Raises as `tickets.verify`."""
    if not is_signed(_TICKET_PURPOSE, encoded, CHUNK.size + _EXPIRY.size, keyring, mount):
        raise PermissionDenied(
            "write refused: the ticket is not signed for this client with a key of the keyring",
            todo="Ask the object server for a new ticket",
        )
    (expires,) = _EXPIRY.unpack_from(encoded, CHUNK.size)
    return WriteTicket(ChunkMeta._make(CHUNK.unpack_from(encoded)), expires)


def sign_receipt(receipt: Receipt, keyring: Keyring | None, mount: TokenClaims | None) -> bytes:
    """Encode and sign a receipt for the client with the token `mount`."""
    fields = receipt.write.pack() + CHECKSUMS.pack(receipt.checksum_before, receipt.checksum_after)
    return add_signature(_RECEIPT_PURPOSE, fields, keyring, mount)


def verify_receipt(encoded: bytes, keyring: Keyring | None, mount: TokenClaims | None) -> Receipt:
    """Check the signature of a receipt and decode it. Raises as `tickets.verify`."""
    if not is_signed(_RECEIPT_PURPOSE, encoded, CHUNK.size + CHECKSUMS.size, keyring, mount):
        raise PermissionDenied(
            "upload refused: a receipt is not signed for this client with a key of the keyring",
            todo="Send the object to the object server",
        )
    before, after = CHECKSUMS.unpack_from(encoded, CHUNK.size)
    return Receipt(ChunkMeta._make(CHUNK.unpack_from(encoded)), before, after)
