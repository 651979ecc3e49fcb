"""The request types of the object server. A client request has an `ObjectRequest` in MessagePack as its metadata.

A message consists of its type, *metadata* and a *payload*. Several object servers can share one volume. The *active*
server, or *holder*, has it attached, and the others are *standbys*. A *ticket* is a signed permission with which a
client reads or writes a part of an object directly at a chunkserver, bypassing the object server.
"""

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from curve_storage.errors import InvalidArgument, NotLeader
from curve_storage.model.holder import ObjectServerHolder
from curve_storage.objectstore.api import StoreSpace
from curve_storage.units import MAX_OBJECT_SIZE, KiB
from curve_storage.wire import frame

PUT: Final = 80
"""Store an object. The payload is its data."""
GET: Final = 81
"""Read a range of an object. The reply's payload is the data."""
DELETE: Final = 82
"""Delete objects. The payload is the list of their names."""
PREPARE: Final = 83
"""Create the directory or namespace for a file system's objects."""
CLEAR: Final = 84
"""Delete all objects of a file system."""
LIST: Final = 85
"""List objects. The reply's payload is the names after `ObjectRequest.name`, with their sizes."""
PROBE: Final = 86
"""Ask an object server whether it is the active one (the holder) for its volume, and can reach that volume.

Other servers of the volume send it, with the expected `ObjectServerHolder` as metadata. The reply's payload is the list
of volume offsets that the holder cannot reach, which is normally empty.
"""
RELIEVE: Final = 87
"""Ask a standby to take the volume over from an active server that is stopping, which the metadata names."""
PING: Final = 88
"""Test the connection. Every object server replies immediately."""
SUPERSEDED: Final = 89
"""Notify the formerly active server, which the metadata names, that another server has taken the volume."""
SPACE: Final = 90
"""Ask for the store's capacity and free space. The reply's payload is a `StoreSpace`."""
TICKETS: Final = 91
"""Ask for tickets with which objects can be read from the chunkservers. The payload is the list of their names.

The reply's payload has a list of `ObjectPart` for each name. It is empty if the object is missing or must be read with
GET. Only the active server of a volume implements this request.
"""
BEGIN_UPLOAD: Final = 92
"""Ask for tickets with which an object of `ObjectRequest.length` bytes can be written to the chunkservers.

The reply's payload is a list of `ObjectPart`. It is empty if the object must be sent with PUT. A PUT or another
BEGIN_UPLOAD for the same name ends the upload.
"""
COMMIT_UPLOAD: Final = 93
"""Store an object whose parts have all been written to the chunkservers. The payload is an `UploadCommit`."""

MAX_DELETE_NAMES: Final = 1000
"""The maximum number of names in one DELETE request."""
MAX_TICKET_NAMES: Final = 16
"""The maximum number of names in one TICKETS request."""

# Register the types with the wire protocol, each with the maximum size of its payload, which is 0 by default.
for _kind in (PUT, GET, DELETE, LIST, PROBE, SPACE, TICKETS):
    frame.declare(_kind, payload=MAX_OBJECT_SIZE)
for _kind in (BEGIN_UPLOAD, COMMIT_UPLOAD):
    frame.declare(_kind, payload=64 * KiB)
for _kind in (PREPARE, CLEAR, RELIEVE, PING, SUPERSEDED):
    frame.declare(_kind)


class ObjectRequest(msgspec.Struct, array_like=True):
    """The metadata of a client request. It is encoded by position, so new fields go last and need a default.

    Attributes:
        checksum: The CRC-32C of the object's data, in a PUT or a COMMIT_UPLOAD.
        holder: The active server, if the request is sent to its address after a NotLeader redirect.
        suspect_holder: Whether the client suspects that the active server has failed, because the last request got no
            reply or the named server did not serve it.
        relay: Whether a standby should forward the request, because the client cannot reach the active server.
    """

    filesystem: Annotated[int, Meta(gt=0)]
    name: str = ""
    offset: Annotated[int, Meta(ge=0, le=MAX_OBJECT_SIZE)] = 0
    length: Annotated[int, Meta(ge=0, le=MAX_OBJECT_SIZE)] = 0
    checksum: int = 0
    holder: ObjectServerHolder | None = None
    suspect_holder: bool = False
    relay: bool = False


class ObjectPart(msgspec.Struct, array_like=True):
    """The next `length` bytes of an object, which the chunkserver at `address` returns or accepts for `ticket`."""

    address: str
    length: int
    ticket: bytes


class UploadCommit(msgspec.Struct, array_like=True):
    """The chunkservers' receipts for the parts of an upload, in order, and the data that follows the last part."""

    receipts: Annotated[list[bytes], Meta(min_length=1)]
    rest: bytes


def get_redirect_target(error: NotLeader) -> ObjectServerHolder | None:
    """Return the active server to which an object server's error redirects the client, or None if it names none."""
    return ObjectServerHolder(error.leader, error.leader_nonce) if error.leader else None


def decode_holder(meta: bytes) -> ObjectServerHolder:
    """Decode the metadata of a PROBE, RELIEVE or SUPERSEDED request. Raise InvalidArgument if it is malformed."""
    try:
        return msgspec.msgpack.decode(meta, type=ObjectServerHolder)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise InvalidArgument(f"the failover request does not name an object server: {error}") from error


encode: Final = msgspec.msgpack.Encoder().encode
decode_request: Final = msgspec.msgpack.Decoder(ObjectRequest).decode
decode_names: Final = msgspec.msgpack.Decoder(Annotated[list[str], Meta(max_length=MAX_DELETE_NAMES)]).decode
decode_ticket_names: Final = msgspec.msgpack.Decoder(Annotated[list[str], Meta(max_length=MAX_TICKET_NAMES)]).decode
decode_parts: Final = msgspec.msgpack.Decoder(list[list[ObjectPart]]).decode
decode_upload_parts: Final = msgspec.msgpack.Decoder(list[ObjectPart]).decode
decode_commit: Final = msgspec.msgpack.Decoder(UploadCommit).decode
decode_offsets: Final = msgspec.msgpack.Decoder(list[int]).decode
decode_listing: Final = msgspec.msgpack.Decoder(list[tuple[str, int]]).decode
decode_space: Final = msgspec.msgpack.Decoder(StoreSpace).decode
