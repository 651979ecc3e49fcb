"""Tickets, with which the writer of a volume lets another client read one range of one chunk.

An object server issues them, so that mounts read objects directly from the chunkservers. An encoded ticket consists of
the fields of `Ticket`, an HMAC and the ID of its key in the cluster's keyring. The HMAC also covers the scope and the
session of the reader's token, so a ticket is useless to every other client.

A ticket is valid until it expires, its issuer is fenced, or its issuer discards any part of the chunk. The issuer must
discard a range before it stores other data there. A reader then never sees that data, whatever the clocks say.

`write_tickets` has the tickets for writes. They share `add_signature`, `is_signed` and `is_current` with these.
"""

import hmac
from struct import Struct
from typing import Final

from curve_storage.errors import PermissionDenied
from curve_storage.wire.token import Keyring, TokenClaims

LIFETIME: Final = 30.0
"""Seconds for which a ticket is valid. This limits how long a mount can read after it was released."""
MAX_REMAINING_SECONDS: Final = 10 * LIFETIME
"""A ticket that expires later than this is refused. The margin allows for a chunkserver that has missed heartbeats."""
READ: Final = Struct("<IIII")
"""The parameters of a TICKET_READ, which the ticket follows: `offset`, `length`, `before` and `after`, in bytes.

The reader knows a checksum for each fixed-size piece of the object, but may want only a part of a piece. For example,
to read the bytes from 8 to 12 KiB of a piece of 32 KiB:

    | before: 8 KiB | length: 4 KiB | after: 20 KiB |
                    ^ offset, which counts from the start of the ticket's range

`before` and `after` are the *margins*. The chunkserver returns the 4 KiB of data, and only the checksums of the
margins. The reader combines those with the checksum of the data, and compares the result with that of the piece.

The margins must lie within the ticket's range too. Chunkservers have checksums only of whole blocks of 4 KiB, so all
four numbers are multiples of that. Only a read with `after` = 0 may have another length, as at the end of an object.
"""
MARGIN_CHECKSUMS: Final = Struct("<II")
"""The parameters of the reply: the CRC32C of each margin. Both are 0 if the chunkserver does not know them."""
_FIELDS: Final = Struct("<QQQQIQIId")
_READER: Final = Struct("<QQ")
_FIELDS_SIZE: Final[int] = _FIELDS.size
_MAC_SIZE: Final = 16
_PURPOSE: Final = b"ticket"


class Ticket:
    """The permission to read `length` bytes at `offset` of a chunk.

    Attributes:
        group: The ID of the chunk's copyset.
        epoch: With `generation`, identifies the issuer as the writer of the volume. A later writer has higher ones.
        next_seq: The issuer numbers its writes and discards, and this is the lowest number that a later one can have.
            If it is 8, a discard in the chunk with the number 7 came before the ticket, but one with 8 revokes it.
        expires: The cluster time at which the ticket expires, in seconds since the Unix epoch.
    """

    __slots__ = ("chunk", "epoch", "expires", "generation", "group", "length", "next_seq", "offset", "volume")

    def __init__(
        self, group: int, chunk: int, volume: int, epoch: int, generation: int, next_seq: int, offset: int, length: int,
        expires: float,
    ) -> None:  # fmt: skip
        self.group = group
        self.chunk = chunk
        self.volume = volume
        self.epoch = epoch
        self.generation = generation
        self.next_seq = next_seq
        self.offset = offset
        self.length = length
        self.expires = expires


def sign(ticket: Ticket, keyring: Keyring | None, reader: TokenClaims | None) -> bytes:
    """Encode and sign a ticket, so that only the client with the token `reader` can use it.

    In a cluster without tokens, `keyring` and `reader` are None, and the ticket is not signed.
    """
    fields = _FIELDS.pack(
        ticket.group, ticket.chunk, ticket.volume, ticket.epoch, ticket.generation, ticket.next_seq, ticket.offset,
        ticket.length, ticket.expires,
    )  # fmt: skip
    return add_signature(_PURPOSE, fields, keyring, reader)


def verify(encoded: bytes, keyring: Keyring | None, reader: TokenClaims | None) -> Ticket:
    """Check the signature of a ticket from the client with the token `reader`, and decode it.

    The caller must check its expiry.

    Raises:
        PermissionDenied: The ticket is forged, was issued to another client, or is signed with an unknown key.
        struct.error: The ticket is too short.
    """
    if not is_signed(_PURPOSE, encoded, _FIELDS_SIZE, keyring, reader):
        raise PermissionDenied(
            "read refused: the ticket is not signed for this client with a key of the keyring",
            todo="Ask the object server for a new ticket",
        )
    group, chunk, volume, epoch, generation, next_seq, offset, length, expires = _FIELDS.unpack_from(encoded)
    return Ticket(group, chunk, volume, epoch, generation, next_seq, offset, length, expires)


def is_current(expires: float, now: float) -> bool:
    """Return whether a ticket has not expired, and does not last for longer than a ticket may."""
    return 0 < expires - now <= MAX_REMAINING_SECONDS


def add_signature(purpose: bytes, fields: bytes, keyring: Keyring | None, client: TokenClaims | None) -> bytes:
    """Append the HMAC and the key ID that bind `fields` to the client with this token, if the cluster has tokens.

    `purpose` keeps a signature from being valid for another kind of record. No purpose may begin with another one.
    Tokens are signed with the same keys, but cannot be confused with these records: their bodies begin with no letter.
    """
    if keyring is None or client is None:
        return fields
    keyring.refresh()
    return fields + _mac(keyring.keys[keyring.active], purpose + fields, client) + keyring.active.encode()


def is_signed(purpose: bytes, encoded: bytes, size: int, keyring: Keyring | None, client: TokenClaims | None) -> bool:
    """Return whether `add_signature` has produced `encoded` for this purpose and client, from `size` bytes."""
    if keyring is None:
        return True
    key = keyring.key(encoded[size + _MAC_SIZE :].decode(errors="replace"))
    if key is None or client is None:
        return False
    return hmac.compare_digest(_mac(key, purpose + encoded[:size], client), encoded[size : size + _MAC_SIZE])


def _mac(key: bytes, fields: bytes, client: TokenClaims) -> bytes:
    # A token's `kind` and `number` are its scope. A mount's token has its session ID in `epoch`.
    signed = fields + _READER.pack(client.number, client.epoch) + client.kind.encode()
    return hmac.digest(key, signed, "sha256")[:_MAC_SIZE]
