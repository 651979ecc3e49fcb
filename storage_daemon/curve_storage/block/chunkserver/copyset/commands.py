"""Encode and decode the commands in a copyset's Raft log.

A command is a small header and a payload. Write data is passed through as the payload without being copied. All
integers are little-endian, and IDs are u64. The header starts with the operation (u8) and the format version (u8),
followed by:

- WRITE, DISCARD, DELETE: the request's `ChunkMeta`, unchanged. A WRITE that a mount has made with a write ticket has
  one more byte, which only affects the reply to a duplicate. A DISCARD has the length 0 if its range has no data.
- INCOMPLETE_WRITE: a WRITE's `ChunkMeta`, then a bitmap of the blocks that the payload omits. A leader sends this in
  place of a WRITE if it no longer has these blocks (see `external_payloads`).
- WRITEV: the batch's `VectorMeta` and extents, unchanged.
- FENCE: the volume and the epoch. A rescue may name `ALL_VOLUMES`.
- DELETE_VOLUME: the volume, and the deleted volumes whose tombstones (records of their deletion) expire. The payload
  lists the chunk IDs.
- ALLOCATE, ALLOCATE_UNRESTORED: the generation, which orders a chunk's allocations after a restore of the metadata. The
  payload holds (chunk, volume) pairs. *Unrestored* chunks have their data only in a backup, until FILLs supply it.
- FILL: the volume, the chunk, the offset and the length. The payload is the data, or empty for zeros.
- INCOMPLETE_FILL: a FILL's fields, then a bitmap as in INCOMPLETE_WRITE.

`layer_commands` describes the commands for snapshots, clones and the facts of volumes.
"""

from array import array
from collections.abc import Iterable, Sequence
from struct import Struct
from typing import Final, NamedTuple

from curve_storage.block.chunkserver.disk.block_bitmap import to_bitmap, to_mask
from curve_storage.consensus.api import Buffer
from curve_storage.errors import NewerVersion
from curve_storage.wire.messages import CHUNK, ChunkMeta, Extent, VectorMeta, unpack_vector

VERSION: Final = 1

WRITE: Final = 1
DISCARD: Final = 2
DELETE: Final = 3
FENCE: Final = 4
DELETE_VOLUME: Final = 5
WRITEV: Final = 6
ALLOCATE: Final = 7
CUT: Final = 8
RELEASE: Final = 9
SURVEY: Final = 10
CLONE: Final = 11
FLATTEN: Final = 12
RETIRE: Final = 13
MOVE: Final = 14
FACTS: Final = 15
ALLOCATE_UNRESTORED: Final = 16
FILL: Final = 17
INCOMPLETE_WRITE: Final = 18
KEY_RECORDS: Final = 19
INCOMPLETE_FILL: Final = 20

PREFIX: Final = Struct("<BB")
_PREFIX_SIZE: Final = PREFIX.size
_FENCE: Final = Struct("<QQ")
_VOLUME: Final = Struct("<Q")
_GENERATION: Final = Struct("<Q")
_ALLOCATION: Final = Struct("<QQ")
_FILL: Final = Struct("<QQQQ")

WRITE_PREFIX: Final = PREFIX.pack(WRITE, VERSION)
WRITEV_PREFIX: Final = PREFIX.pack(WRITEV, VERSION)
DISCARD_PREFIX: Final = PREFIX.pack(DISCARD, VERSION)
DELETE_PREFIX: Final = PREFIX.pack(DELETE, VERSION)
_TICKET_MARK: Final = b"\x01"


class BlockRange(NamedTuple):
    """The whole blocks of a volume's chunk that one command writes. `offset` and `length` are in bytes."""

    volume: int
    chunk: int
    offset: int
    length: int


def parse_chunk_meta(header: bytes) -> ChunkMeta:
    """Decode the header of a WRITE, DISCARD or DELETE command."""
    return ChunkMeta._make(CHUNK.unpack_from(header, PREFIX.size))


def ticket_write(meta: ChunkMeta) -> bytes:
    """Build the header of a WRITE that a mount makes with a write ticket."""
    return WRITE_PREFIX + meta.pack() + _TICKET_MARK


def is_ticket_write(header: bytes) -> bool:
    return operation(header) == WRITE and header[_PREFIX_SIZE + CHUNK.size :] == _TICKET_MARK


def parse_written_range(header: bytes) -> BlockRange | None:
    """Return the range of a WRITE or FILL, the commands whose payload is the data of one range, or else None."""
    op = operation(header)
    if op == WRITE:
        meta = parse_chunk_meta(header)
        return BlockRange(meta.volume, meta.chunk, meta.offset, meta.length)
    return parse_fill(header) if op == FILL else None


def incomplete(header: bytes, missing: int) -> bytes:
    """Build the header of the command that replaces a WRITE or FILL if the leader no longer has all of its data.

    `missing` is the mask of the chunk's blocks that the new command omits.
    """
    if operation(header) == WRITE:
        return PREFIX.pack(INCOMPLETE_WRITE, VERSION) + parse_chunk_meta(header).pack() + to_bitmap(missing)
    return PREFIX.pack(INCOMPLETE_FILL, VERSION) + _FILL.pack(*parse_fill(header)) + to_bitmap(missing)


def parse_missing_blocks(header: bytes) -> int:
    """Return the mask of the blocks that an INCOMPLETE_WRITE or INCOMPLETE_FILL omits."""
    fields = CHUNK.size if operation(header) == INCOMPLETE_WRITE else _FILL.size
    return to_mask(header[PREFIX.size + fields :])


def parse_vector(header: bytes) -> tuple[VectorMeta, list[Extent]]:
    """Decode the header of a WRITEV Raft command, a batch of writes, into its shared parameters and its ranges."""
    return unpack_vector(header[_PREFIX_SIZE:])


def fence(volume: int, epoch: int) -> bytes:
    return PREFIX.pack(FENCE, VERSION) + _FENCE.pack(volume, epoch)


def parse_fence(header: bytes) -> tuple[int, int]:
    volume, epoch = _FENCE.unpack_from(header, PREFIX.size)
    return volume, epoch


def delete_volume(volume: int, chunks: Iterable[int], expired: Iterable[int] = ()) -> tuple[bytes, bytes]:
    """Encode the Raft command that deletes a volume's chunks from a copyset, as a header and a payload.

    `expired` lists volumes that were deleted long ago and whose tombstones can be dropped (see `WriterTable.delete`).
    """
    header = PREFIX.pack(DELETE_VOLUME, VERSION) + _VOLUME.pack(volume)
    return header + array("Q", expired).tobytes(), array("Q", chunks).tobytes()


def parse_delete_volume(header: bytes, payload: Buffer) -> tuple[int, Sequence[int], Sequence[int]]:
    """Decode a DELETE_VOLUME command into the volume, its chunk IDs, and old deleted volumes that can be forgotten."""
    (volume,) = _VOLUME.unpack_from(header, PREFIX.size)
    chunks = array("Q")
    expired = array("Q")
    chunks.frombytes(bytes(payload))
    expired.frombytes(header[PREFIX.size + _VOLUME.size :])
    return volume, chunks, expired


def allocate(
    allocations: Iterable[tuple[int, int]], unrestored: bool = False, generation: int = 0
) -> tuple[bytes, bytes]:
    """Encode the Raft command that allocates chunks, given as (chunk, volume) pairs, as a header and a payload."""
    header = PREFIX.pack(ALLOCATE_UNRESTORED if unrestored else ALLOCATE, VERSION) + _GENERATION.pack(generation)
    return header, b"".join([_ALLOCATION.pack(chunk, volume) for chunk, volume in allocations])


def parse_allocate(header: bytes, payload: Buffer) -> tuple[int, list[tuple[int, int]]]:
    """Decode an ALLOCATE command into its generation and its (chunk, volume) pairs."""
    (generation,) = _GENERATION.unpack_from(header, PREFIX.size)
    return generation, [(chunk, volume) for chunk, volume in _ALLOCATION.iter_unpack(payload)]


def fill(volume: int, chunk: int, offset: int, length: int) -> bytes:
    """Build the header of a FILL Raft command, which writes data from a backup to blocks that are not restored yet."""
    return PREFIX.pack(FILL, VERSION) + _FILL.pack(volume, chunk, offset, length)


def parse_fill(header: bytes) -> BlockRange:
    """Return the range of a FILL or INCOMPLETE_FILL command, which restores blocks from a backup."""
    volume, chunk, offset, length = _FILL.unpack_from(header, PREFIX.size)
    return BlockRange(volume, chunk, offset, length)


def operation(header: bytes) -> int:
    """Return the operation code in a Raft command's header, or 0 if this version does not know the header's format.

    Such a command must not be applied, because replicas could diverge.
    """
    return header[0] if len(header) >= _PREFIX_SIZE and header[1] == VERSION else 0


def unknown_command_error(header: bytes) -> NewerVersion:
    """Build the error, which asks for an upgrade, for a Raft command that this version does not know.

    The cause must be a newer version and not corruption, because the WAL's checksums have verified the entry.
    """
    # The zeros stand in for a header that is too short.
    op, version = (*header[: PREFIX.size], 0, 0)[:2]
    return NewerVersion(
        f"command {op} of format {version} is not known to this version",
        todo="Upgrade this chunkserver; the replica then resumes automatically",
    )
