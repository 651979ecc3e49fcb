"""What `remote` asks of an object server. Meta of its requests: `Ask`, as MessagePack."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from curve_storage.units import MiB
from curve_storage.wire import frame

PUT: Final = 80
"""Payload: the object."""
GET: Final = 81
"""Payload of the reply: the bytes."""
DELETE: Final = 82
"""Payload: the names."""
PREPARE: Final = 83
CLEAR: Final = 84
LIST: Final = 85
"""Payload of the reply: names after `Ask.name`, with their sizes."""
PROBE: Final = 86
"""Between the servers of one volume; meta: a holder's name. Are you that one, and do you serve?
Payload of the reply: the offsets of the volume that the holder cannot reach, usually none."""
RELIEVE: Final = 87
"""The same. Take the volume from that one, which is leaving."""
PING: Final = 88
"""Answered immediately by every object server. It shows that the connection works."""
SUPERSEDED: Final = 89
"""Between the servers of one volume; meta: a holder's name. Another server has taken the volume from that one."""

LARGEST_OBJECT: Final = 4 * MiB
MOST_NAMES: Final = 1000
"""In one DELETE."""
_HOLDER: Final = "objects@"

for _kind in (PUT, GET, DELETE, LIST, PROBE):
    frame.declare(_kind, payload=LARGEST_OBJECT)
for _kind in (PREPARE, CLEAR, RELIEVE, PING, SUPERSEDED):
    frame.declare(_kind)


class Ask(msgspec.Struct, array_like=True):
    """checksum: CRC32C of a PUT's payload. holder: the name that a NotLeader has given, when this goes to its address.
    doubt: the last request had no answer, or the holder that was named does not serve. relay: the client does not
    reach the holder, so a standby forwards the request. New fields go to the end, with a default."""

    filesystem: Annotated[int, Meta(gt=0)]
    name: str = ""
    offset: Annotated[int, Meta(ge=0, le=LARGEST_OBJECT)] = 0
    length: Annotated[int, Meta(ge=0, le=LARGEST_OBJECT)] = 0
    checksum: int = 0
    holder: str = ""
    doubt: bool = False
    relay: bool = False


def holder_name(address: str, nonce: str) -> str:
    """Of the server that has a volume, at the MDS and in a NotLeader. nonce: of its process."""
    return f"{_HOLDER}{address}/{nonce}"


def address_of(holder: str) -> str:
    """host:port; empty when that is no object server."""
    return holder.removeprefix(_HOLDER).partition("/")[0] if holder.startswith(_HOLDER) else ""


encode: Final = msgspec.msgpack.Encoder().encode
decode_ask: Final = msgspec.msgpack.Decoder(Ask).decode
decode_names: Final = msgspec.msgpack.Decoder(Annotated[list[str], Meta(max_length=MOST_NAMES)]).decode
decode_offsets: Final = msgspec.msgpack.Decoder(list[int]).decode
decode_listing: Final = msgspec.msgpack.Decoder(list[tuple[str, int]]).decode
