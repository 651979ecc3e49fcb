"""Message types of the data plane and the fixed layouts of their metas. All integers little-endian.

A meta is either a struct given here (chunk and raft traffic) or msgspec MessagePack (everything rare).
"""

from __future__ import annotations

from enum import IntEnum
from struct import Struct
from struct import error as StructError
from typing import Final, NamedTuple

from curve_storage.units import MiB

OTHER_SERVICES: Final = 64
"""The first number for services that are no chunkserver's, see `frame.declare`."""


class MessageType(IntEnum):
    HELLO = 1  # msgpack {token: bytes, client: str}: once per connection, before anything but PING
    PING = 2

    CHUNK_WRITE = 16  # meta CHUNK, payload = data; reply: empty
    CHUNK_READ = 17  # meta CHUNK; reply payload = data; ChunkNotExist means zeros
    CHUNK_DISCARD = 18  # meta CHUNK with length: blocks become zeros
    CHUNK_DELETE = 19  # meta CHUNK
    CHUNK_INFO = 20  # msgpack {group, chunk}; reply msgpack {exists, sn, length, blocks}
    CHUNK_CHECKSUMS = 21  # msgpack {group, chunk}; reply payload = CRC32C table, 4 bytes per block
    # msgpack {group, chunk, offset, length, applied?}: local bytes of a replica that has applied that index, for repair
    # (cluster token); reply meta = one u32 per block, its checksum or 0 (unwritten); no payload if all are 0
    CHUNK_FETCH = 22
    CHUNK_WRITEV = 23  # meta VECTOR and an EXTENT per write, payload = their data in order; answered as a whole
    CHUNK_READV = 24  # the same with reads; reply payload = their data in order, zeros for what was never written
    FENCE = 32  # msgpack {group, volume, epoch}: replicated; older epochs are refused from then on (cluster token)
    DELETE_VOLUME = 33  # msgpack {group, volume, chunks: [id]} (cluster token)
    GET_LEADER = 34  # msgpack {group}; reply msgpack {leader: int, term: int}
    REPORT = 35  # empty: a heartbeat is wanted at once (cluster token)
    REACH = 36  # msgpack {group, client, reached: [chunkserver id], relayed?}: the members that a client reaches

    INVENTORY = 37  # see `wire.inventory`; the reply is its payload (cluster token)
    ALLOCATE = 38  # msgpack {group, chunks: [[chunk, volume]], complete}: replicated (cluster token)
    RAFT_BATCH = 48  # one-way, cluster token
    SNAPSHOT_BEGIN = 49
    SNAPSHOT_PIECE = 50
    SNAPSHOT_COMMIT = 51


ONE_WAY: frozenset[int] = frozenset({MessageType.RAFT_BATCH})
"""Never answered: the server refuses them as requests that wait for a reply."""

MAX_META: dict[int, int] = {
    MessageType.RAFT_BATCH: 4 * MiB,
    MessageType.DELETE_VOLUME: 4 * MiB,
}
DEFAULT_MAX_META: Final = 64 * 1024
MAX_PAYLOAD: dict[int, int] = {
    MessageType.CHUNK_WRITE: 4 * MiB,
    MessageType.CHUNK_READ: 4 * MiB,
    MessageType.CHUNK_CHECKSUMS: 64 * 1024,
    MessageType.CHUNK_FETCH: 4 * MiB,
    MessageType.CHUNK_WRITEV: 4 * MiB,
    MessageType.CHUNK_READV: 4 * MiB,
    MessageType.RAFT_BATCH: 64 * MiB,
    MessageType.SNAPSHOT_PIECE: 4 * MiB,
    MessageType.INVENTORY: 64 * MiB,
}
"""Bytes accepted per type, requests and replies alike; types not named carry no payload."""


class ChunkMeta(NamedTuple):
    """What every chunk request says about itself.

    group: pool_id << 32 | copyset_id. volume, epoch, generation: the writer. seq: this request's number among the
    writer's mutations, from 1; low: the lowest number not yet acknowledged to it. sn: snapshot sequence number of the
    volume (0 without snapshots). offset, length: bytes in the chunk, multiples of 4096.
    """

    group: int
    chunk: int
    volume: int
    epoch: int
    generation: int
    offset: int
    length: int
    sn: int
    seq: int
    low: int

    def pack(self) -> bytes:
        return CHUNK.pack(*self)


CHUNK: Final = Struct("<QQQQIIIIQQ")


def unpack_chunk(meta: bytes | bytearray | memoryview) -> ChunkMeta:
    """Raises struct.error when `meta` has another size; the server turns that into InvalidArgument."""
    return ChunkMeta._make(CHUNK.unpack(meta))


class VectorMeta(NamedTuple):
    """What the requests of one vector share: ChunkMeta without what each has of its own."""

    group: int
    volume: int
    epoch: int
    generation: int
    sn: int
    low: int


Extent = tuple[int, int, int, int]
"""chunk, seq (0 for reads), offset, length."""

VECTOR: Final = Struct("<QQQIIQ")
EXTENT: Final = Struct("<QQII")
MAX_EXTENTS: Final = 256


def unpack_vector(meta: bytes | bytearray | memoryview) -> tuple[VectorMeta, list[Extent]]:
    """Raises struct.error for a meta that is not a vector of 1 to MAX_EXTENTS requests."""
    head = VectorMeta._make(VECTOR.unpack_from(meta))
    extents: list[Extent] = list(EXTENT.iter_unpack(memoryview(meta)[VECTOR.size :]))
    if not 0 < len(extents) <= MAX_EXTENTS:
        raise StructError(f"a vector of {len(extents)} requests")
    return head, extents


def group_id(pool_id: int, copyset_id: int) -> int:
    return pool_id << 32 | copyset_id


def split_group(group: int) -> tuple[int, int]:
    return group >> 32, group & 0xFFFFFFFF
