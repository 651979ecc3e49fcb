"""The on-disk record format of the write-ahead log (WAL).

A *segment* here is one file of the WAL, which all Raft groups of a process share.

A record starts with a 56-byte little-endian header: magic, type, entry kind, header length, segment sequence number,
chain, group, term, index, payload length, CRC32C of the data, salt, and CRC32C of the preceding 52 bytes. The data
follows (the command header, then the payload), padded with zeros to a multiple of 8 bytes.

The *command header* is the first part of the data. It is what "header length" and "the header of CREATE" refer to.

`chain` counts the records of a group and wraps to 0 after MAX_CHAIN; a gap reveals a lost record. `salt` is random for
each segment, so that stale records in a recycled file are never mistaken for current ones.

The record types use the fields as follows:

- SEGMENT starts a segment. `index` is the end offset of the previous segment, and `term` is the number of STATE records
  that follow.
- BATCH starts a write. It proves that everything before it was durable. If `index` is not 0, the record is the
  segment's *seal*: it follows the last record, and proves that the start of the segment `index` was durable too.
- STATE holds a msgpack `GroupState`. One is written for every group at the start of each segment.
- ENTRY holds a Raft log entry. If its kind is EXTERNAL, the payload is stored elsewhere (see `consensus.payloads`).
- HARD holds the hard state. `index` is the vote.
- TRUNCATE removes the entries from `index` onwards. `term` is that of the preceding entry.
- CREATE and REMOVE add and delete a group. The header of CREATE is the initial membership.
- RESTORE_BEGIN and RESTORE enclose a snapshot installation. They hold its index and term, and its membership as the
  header.

The remaining types *relocate* entries. Segments are reclaimed oldest first, so a group that still needs a few old
entries would keep all later segments in use. Those entries are therefore copied to the end of the WAL (see
`relocation`):

- COPY precedes the copies in each segment. `index` is the first copy that follows, and `term` is that of the preceding
  entry.
- COPIED is a copy of an ENTRY that the group already has.
- COPY_END makes the copies up to `index` replace the originals, which may then be discarded. Without it, as after a
  crash, the copies have no effect.

The word *position* has two unrelated meanings here. `RecordHeader.position` is the header's `index` field, which is
usually a Raft log index. The position of `pack_position`, `segment_of` and `offset_of` is a record's address in the
WAL.
"""

from struct import Struct
from typing import Final, NamedTuple

from crc32c import crc32c

from curve_storage.consensus.api import Buffer

MAGIC: Final = 0x4C575643  # "CVWL"
MAGIC_BYTES: Final = MAGIC.to_bytes(4, "little")

SEGMENT: Final = 1
BATCH: Final = 2
ENTRY: Final = 3
STATE: Final = 4
HARD: Final = 5
TRUNCATE: Final = 6
CREATE: Final = 7
REMOVE: Final = 8
RESTORE_BEGIN: Final = 9
RESTORE: Final = 10
COPY: Final = 11
COPIED: Final = 12
COPY_END: Final = 13
MAX_RECORD_TYPE: Final = COPY_END
"""The highest record type that this version knows."""

_HEAD: Final = Struct("<IBBHIIQQQIII")
_CRC: Final = Struct("<I")
HEADER_SIZE: Final = _HEAD.size + _CRC.size
# Compiled code would otherwise look these methods up by name for every record.
_pack_head: Final = _HEAD.pack
_pack_crc: Final = _CRC.pack
ALIGN: Final = 8
MAX_HEADER: Final = 0xFFFF
MAX_CHAIN: Final = 0xFFFF_FFFF
"""The largest value of a group's record counter (`chain`), after which it wraps to 0.

A group with thousands of writes per second reaches it in weeks.
"""


class RecordHeader(NamedTuple):
    """The decoded header of a WAL record."""

    type: int
    kind: int
    segment: int
    chain: int
    group: int
    term: int
    position: int
    """The `index` field of the format, not an address. It is named differently because tuples have that method."""
    header_length: int
    payload_length: int
    data_crc: int
    salt: int

    @property
    def data_length(self) -> int:
        return self.header_length + self.payload_length

    @property
    def length(self) -> int:
        """The size of the whole record in bytes, including padding."""
        return record_length(self.header_length, self.payload_length)


def is_seal(record: RecordHeader) -> bool:
    return record.type == BATCH and record.position != 0


def pack_position(segment: int, offset: int) -> int:
    """Combine a segment's sequence number and a record's offset in it into one position in the WAL."""
    return segment << 32 | offset


def segment_of(position: int) -> int:
    return position >> 32


def offset_of(position: int) -> int:
    return position & 0xFFFFFFFF


def record_length(header: int, payload: int) -> int:
    return (HEADER_SIZE + header + payload + ALIGN - 1) & -ALIGN


def pack_header(
    type_: int,
    segment: int,
    salt: int,
    *,
    kind: int = 0,
    chain: int = 0,
    group: int = 0,
    term: int = 0,
    index: int = 0,
    header_length: int = 0,
    payload_length: int = 0,
    data_crc: int = 0,
) -> bytes:
    chain &= MAX_CHAIN
    head = _pack_head(
        MAGIC, type_, kind, header_length, segment, chain, group, term, index, payload_length, data_crc, salt
    )
    return head + _pack_crc(crc32c(head))


def pack_seal(segment: int, salt: int) -> bytes:
    """Encode the record that ends a segment. It may be written only once the start of the next segment is durable."""
    return pack_header(BATCH, segment, salt, index=segment + 1)


def unpack_header(data: Buffer, offset: int = 0) -> RecordHeader | None:
    """Decode the record header at `offset`, or return None if there is no intact one."""
    if len(data) - offset < HEADER_SIZE:
        return None
    (magic, type_, kind, header_length, segment, chain, group, term, index, payload_length, data_crc, salt) = (
        _HEAD.unpack_from(data, offset)
    )
    if magic != MAGIC:
        return None
    (crc,) = _CRC.unpack_from(data, offset + _HEAD.size)
    if crc32c(data[offset : offset + _HEAD.size]) != crc:
        return None
    return RecordHeader(type_, kind, segment, chain, group, term, index, header_length, payload_length, data_crc, salt)
