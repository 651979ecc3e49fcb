"""The message types of the data plane and the layouts of their meta sections. Integers are little-endian.

Frequent requests, such as chunk I/O and Raft batches, use fixed struct layouts. All others use MessagePack.

A message has a *meta* section with its parameters, and a *payload* with its data. A type that is marked "Replicated"
goes through the Raft log.

A chunk is a fixed-size piece of a volume, and is stored by one copyset (a Raft group of chunkservers). A cluster token
is the credential of the daemons, as opposed to a client's token for one volume (see `token`).
"""

from enum import IntEnum
from struct import Struct
from struct import error as StructError
from typing import Final, NamedTuple

from curve_storage.units import MAX_OBJECT_SIZE, MiB

OTHER_SERVICES: Final = 64
"""The first message type number available to services other than the chunkserver (see `frame.declare`)."""


class MessageType(IntEnum):
    """The types of data-plane requests. The comment on each describes its parameters (meta), payload and reply."""

    # msgpack {token, client}. It must precede every request except PING. No other message may carry a credential,
    # because only this one is encrypted in every TLS mode (see `wire.cleartext`).
    HELLO = 1
    PING = 2

    # CHUNK meta, with the data as payload. The reply is empty.
    CHUNK_WRITE = 16
    # CHUNK meta. The reply's payload is the data; ChunkNotExist means that it is all zeros.
    CHUNK_READ = 17
    # CHUNK meta. The blocks in the range become zeros.
    CHUNK_DISCARD = 18
    # CHUNK meta.
    CHUNK_DELETE = 19
    # Reserved. No server handles it.
    CHUNK_INFO = 20
    # msgpack {group, chunk}. The reply's payload is the CRC32C of each block, 4 bytes each.
    CHUNK_CHECKSUMS = 21
    # msgpack {group, chunk, offset, length, applied?}; needs a cluster token. Reads data for a repair from a replica
    # that has applied that index. The reply's meta has one u32 per block: its checksum, or 0 if it is unwritten. There
    # is no payload if all blocks are unwritten.
    CHUNK_FETCH = 22
    # VECTOR meta with one EXTENT per write, and their data in order as payload. One reply covers all writes.
    CHUNK_WRITEV = 23
    # Like CHUNK_WRITEV, for reads. The reply's payload is the data in order, with zeros for unwritten ranges.
    CHUNK_READV = 24
    # See `wire.restores`; both need the token of the volume's restore.
    CHUNK_FILL = 25
    UNRESTORED = 26
    # See `wire.tickets`. The reply's payload is the data.
    TICKET_READ = 27
    # See `wire.write_tickets`. The payload is the data, and the reply's meta is the receipt.
    TICKET_WRITE = 28
    # See `wire.replica_reads`. The payload of the reply to a REPLICA_READ is as for CHUNK_READV.
    READ_INDEX = 30
    REPLICA_READ = 31
    # msgpack {group, volume, epoch}; needs a cluster token. Replicated; older epochs are rejected afterwards. The reply
    # has a `replica_reads.FenceReply` as its payload, or is empty.
    FENCE = 32
    # msgpack {group, volume, chunks: [id]}; needs a cluster token.
    DELETE_VOLUME = 33
    # msgpack {group}. The reply is msgpack {leader, term}.
    GET_LEADER = 34
    # Empty; needs a cluster token. Asks the server to send a heartbeat to the MDS immediately.
    REPORT = 35
    # msgpack {group, client, reached: [member ID], relayed?}. Reports which members a client can reach.
    REACH = 36

    # See `wire.inventory`; needs a cluster token. The inventory is the reply's payload.
    INVENTORY = 37
    # msgpack {group, chunks: [[chunk, volume]], unrestored}; needs a cluster token. Replicated.
    ALLOCATE = 38
    # See `wire.snapshots`. CHANGED_BLOCKS needs the snapshot's token, and the others need a cluster token.
    # CUT takes and deletes a volume's snapshots, and RELEASE sends the replies to writes that a CUT has delayed. CLONE
    # allocates chunks that start with a snapshot's contents, and FLATTEN makes them independent of it. RETIRE frees
    # the current data of chunks after a rollback or a purge. The others are queries.
    CUT = 39
    RELEASE = 40
    CLONE = 41
    CHANGED_BLOCKS = 42
    FLATTEN = 43
    RETIRE = 44
    LAYER_STATUS = 45
    USAGE = 46
    # See `wire.inventory`; needs a cluster token. Replicated.
    FACTS = 47
    # One-way; see `consensus.host.codec`. This and the snapshot requests need a cluster token.
    RAFT_BATCH = 48
    SNAPSHOT_BEGIN = 49
    SNAPSHOT_PIECE = 50
    SNAPSHOT_COMMIT = 51
    # See `wire.inventory`; needs a cluster token. Replicated.
    KEY_RECORDS = 52
    # Empty; needs a cluster token. The reply's payload is a msgpack list of the members that the server hears from.
    LIVE_PEERS = 53
    # The msgpack ID of a member; needs a cluster token. Tells that member that it was declared lost.
    DECLARED_LOST = 54


ONE_WAY: frozenset[int] = frozenset({MessageType.RAFT_BATCH})
"""The types that never get a reply. The server rejects them unless they carry the ONEWAY flag."""

MAX_META: dict[int, int] = {
    MessageType.RAFT_BATCH: 4 * MiB,
    MessageType.DELETE_VOLUME: 4 * MiB,
    MessageType.CLONE: 4 * MiB,
    MessageType.RETIRE: 4 * MiB,
    MessageType.FACTS: 4 * MiB,
    MessageType.KEY_RECORDS: 4 * MiB,
}
DEFAULT_MAX_META: Final = 64 * 1024
MAX_PAYLOAD: dict[int, int] = {
    MessageType.CHUNK_WRITE: 4 * MiB,
    MessageType.CHUNK_READ: 4 * MiB,
    MessageType.CHUNK_CHECKSUMS: 64 * 1024,
    MessageType.CHUNK_FETCH: 4 * MiB,
    MessageType.CHUNK_WRITEV: 4 * MiB,
    MessageType.CHUNK_READV: 4 * MiB,
    MessageType.REPLICA_READ: 4 * MiB,
    MessageType.FENCE: 64,
    MessageType.CHUNK_FILL: MiB,
    MessageType.UNRESTORED: MiB,
    MessageType.TICKET_READ: MAX_OBJECT_SIZE,
    MessageType.TICKET_WRITE: 4 * MiB,
    MessageType.RAFT_BATCH: 64 * MiB,
    MessageType.SNAPSHOT_PIECE: 4 * MiB,
    MessageType.INVENTORY: 64 * MiB,
    MessageType.CHANGED_BLOCKS: MiB,
    MessageType.FLATTEN: MiB,
    MessageType.LAYER_STATUS: MiB,
    MessageType.USAGE: MiB,
    MessageType.LIVE_PEERS: MiB,
}
"""The maximum payload in bytes for requests and replies of each type. Types not listed have no payload."""


class ChunkMeta(NamedTuple):
    """The parameters of a request that reads, writes or discards a range of one chunk.

    Attributes:
        group: The copyset's Raft group ID (see `group_id`).
        epoch: Rises each time the volume is attached. With `volume` and `generation`, identifies the writer.
        generation: Rises, within an epoch, each time a data process opens the volume for writing.
        offset: The start of the range in the chunk, in bytes; a multiple of 4096.
        length: The length of the range in bytes; a multiple of 4096.
        sn: In a mutation, the volume's snapshot sequence number (see `wire.snapshots`). In a read, 0 for the present
            contents, or s + 1 for snapshot s.
        seq: The number of this request among the writer's mutations, starting at 1.
        low: The lowest `seq` for which the writer has not yet received an acknowledgement.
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
    """Decode the parameters of a request for one chunk.

    Raises struct.error, which the server reports as InvalidArgument, if `meta` has the wrong size.
    """
    return ChunkMeta._make(CHUNK.unpack(meta))


class VectorMeta:
    """The parameters that all reads or writes in one batched request share. See `ChunkMeta` for their meaning."""

    # This is not a NamedTuple, because compiled code would have to call the interpreter to create one.
    __slots__ = ("epoch", "generation", "group", "low", "sn", "volume")

    def __init__(self, group: int, volume: int, epoch: int, generation: int, sn: int, low: int) -> None:
        self.group = group
        self.volume = volume
        self.epoch = epoch
        self.generation = generation
        self.sn = sn
        self.low = low


Extent = tuple[int, int, int, int]
"""One read or write of a batched request: (chunk ID, sequence number or 0 for a read, offset, length)."""

VECTOR: Final = Struct("<QQQIIQ")
EXTENT: Final = Struct("<QQII")
MAX_EXTENTS: Final = 256
_VECTOR_SIZE: Final = VECTOR.size
_unpack_vector_head: Final = VECTOR.unpack_from
_EXTENT_SIZE: Final = EXTENT.size
_unpack_extent: Final = EXTENT.unpack_from
_unpack_extents: Final = EXTENT.iter_unpack


def unpack_vector(meta: bytes | bytearray | memoryview) -> tuple[VectorMeta, list[Extent]]:
    """Decode a batched request into its shared parameters and its individual reads or writes (extents).

    Raises struct.error unless it has 1 to MAX_EXTENTS extents.
    """
    group, volume, epoch, generation, sn, low = _unpack_vector_head(meta)
    extents: list[Extent]
    if len(meta) == _VECTOR_SIZE + _EXTENT_SIZE:
        extents = [_unpack_extent(meta, _VECTOR_SIZE)]
    else:
        extents = list(_unpack_extents(meta[_VECTOR_SIZE:]))
    if not 0 < len(extents) <= MAX_EXTENTS:
        raise StructError(f"a vectored request has an invalid number of extents: {len(extents)}")
    return VectorMeta(group, volume, epoch, generation, sn, low), extents


ALL_VOLUMES: Final = 0
"""In a fence, this ID stands for every volume. No real volume has it."""


def group_id(pool_id: int, copyset_id: int) -> int:
    """Return the Raft group ID of a copyset."""
    return pool_id << 32 | copyset_id


def split_group(group: int) -> tuple[int, int]:
    """Return the pool ID and copyset ID of a Raft group."""
    return group >> 32, group & 0xFFFFFFFF
