"""The frame format of the data plane: a fixed header, a meta section and a payload.

The header is little-endian:

    offset  size  field
    0       2     magic 0xC57E
    2       1     version
    3       1     flags: REPLY, ONEWAY
    4       2     type (wire.messages.MessageType)
    6       2     status (wire.status; 0 in requests)
    8       8     request ID, echoed in the reply; a reply with ID 0 concerns the connection itself
    16      4     meta length
    20      4     payload length
    24      4     CRC32C of bytes 0..23 followed by the meta

The frame has no checksum for the payload, because block data has one CRC32C per 4 KiB and log entries have their own.
"""

from struct import Struct
from typing import Final

from curve_storage.errors import InvalidArgument
from curve_storage.wire.messages import DEFAULT_MAX_META, MAX_META, MAX_PAYLOAD, OTHER_SERVICES, MessageType

Buffer = bytes | bytearray | memoryview

MAGIC: Final = 0xC57E
VERSION: Final = 1
HEADER: Final = Struct("<HBBHHQIII")
HEADER_SIZE: Final = HEADER.size
PREFIX: Final = Struct("<HBBHHQII")
PREFIX_SIZE: Final = PREFIX.size
CRC: Final = Struct("<I")

REPLY: Final = 1
ONEWAY: Final = 2


def limits(message_type: int) -> tuple[int, int]:
    """Return the maximum meta and payload sizes in bytes for a message type, in either direction."""
    return MAX_META.get(message_type, DEFAULT_MAX_META), MAX_PAYLOAD.get(message_type, 0)


UNKNOWN_LIMITS: Final = (max(MAX_META.values()), max(MAX_PAYLOAD.values()))
"""The size limits for request types of a newer version, which a server reads and discards."""
KNOWN_LIMITS: Final[dict[int, tuple[int, int]]] = {int(kind): limits(kind) for kind in MessageType}


def declare(message_type: int, *, payload: int = 0) -> None:
    """Register a message type of another service, with its maximum payload size in bytes.

    Both servers and clients must do this before they connect. A client closes the connection on an unknown type.
    """
    if message_type < OTHER_SERVICES:
        raise InvalidArgument(
            f"cannot register message type {message_type}: the number is reserved for built-in types",
            todo=f"Use one from {OTHER_SERVICES} on",
        )
    MAX_PAYLOAD[message_type] = payload
    KNOWN_LIMITS[message_type] = limits(message_type)
