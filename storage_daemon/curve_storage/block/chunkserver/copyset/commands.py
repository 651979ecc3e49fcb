"""Commands of a copyset's log: a small header; the payload is the data itself and never touched.

Header: op u8, version u8, then the request's ChunkMeta as it came (WRITE, DISCARD, DELETE), a vector's meta as it came
(WRITEV), volume and epoch (FENCE), or volume and, from feature level 2 on, deleted ones to forget (DELETE_VOLUME, whose
payload is the chunk ids); ids are u64 each. ALLOCATE (feature level 2) has one byte, the flag `complete`, and its
payload is pairs of chunk id and volume. Little-endian.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Sequence
from struct import Struct
from typing import Final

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

PREFIX: Final = Struct("<BB")
_FENCE: Final = Struct("<QQ")
_VOLUME: Final = Struct("<Q")
_ALLOCATION: Final = Struct("<QQ")

WRITE_PREFIX: Final = PREFIX.pack(WRITE, VERSION)
WRITEV_PREFIX: Final = PREFIX.pack(WRITEV, VERSION)
DISCARD_PREFIX: Final = PREFIX.pack(DISCARD, VERSION)
DELETE_PREFIX: Final = PREFIX.pack(DELETE, VERSION)


def chunk_command(prefix: bytes, meta: Buffer) -> bytes:
    """Header of WRITE, DISCARD or DELETE from the request's packed ChunkMeta."""
    return prefix + meta


def chunk_meta(header: bytes) -> ChunkMeta:
    return ChunkMeta._make(CHUNK.unpack_from(header, PREFIX.size))


def vector(header: bytes) -> tuple[VectorMeta, list[Extent]]:
    return unpack_vector(memoryview(header)[PREFIX.size :])


def fence(volume: int, epoch: int) -> bytes:
    return PREFIX.pack(FENCE, VERSION) + _FENCE.pack(volume, epoch)


def parse_fence(header: bytes) -> tuple[int, int]:
    volume, epoch = _FENCE.unpack_from(header, PREFIX.size)
    return volume, epoch


def delete_volume(volume: int, chunks: Iterable[int], forgotten: Iterable[int] = ()) -> tuple[bytes, bytes]:
    """(header, payload). forgotten: see `WriterTable.delete`; only where `Feature.FORGET_DELETED` is allowed."""
    header = PREFIX.pack(DELETE_VOLUME, VERSION) + _VOLUME.pack(volume)
    return header + array("Q", forgotten).tobytes(), array("Q", chunks).tobytes()


def parse_delete_volume(header: bytes, payload: Buffer) -> tuple[int, Sequence[int], Sequence[int]]:
    """(volume, chunk ids, deleted volumes to forget)"""
    (volume,) = _VOLUME.unpack_from(header, PREFIX.size)
    chunks, forgotten = array("Q"), array("Q")
    chunks.frombytes(bytes(payload))
    forgotten.frombytes(header[PREFIX.size + _VOLUME.size :])
    return volume, chunks, forgotten


def allocate(allocations: Iterable[tuple[int, int]], complete: bool) -> tuple[bytes, bytes]:
    """Return the header and payload for (chunk, volume) pairs. Requires `Feature.CHUNK_ALLOCATIONS`."""
    payload = b"".join([_ALLOCATION.pack(chunk, volume) for chunk, volume in allocations])
    return PREFIX.pack(ALLOCATE, VERSION) + bytes([complete]), payload


def parse_allocate(header: bytes, payload: Buffer) -> tuple[list[tuple[int, int]], bool]:
    """Return the (chunk, volume) pairs and the flag `complete`."""
    return [(chunk, volume) for chunk, volume in _ALLOCATION.iter_unpack(payload)], header[PREFIX.size] != 0


def operation(header: bytes) -> int:
    """The op; 0 for a header of another version: applying it wrongly would make replicas differ."""
    return header[0] if len(header) >= PREFIX.size and header[1] == VERSION else 0


def not_known(header: bytes) -> NewerVersion:
    """Never damage: the log's checksums have shown that this is what a leader wrote."""
    op, version = (*header[: PREFIX.size], 0, 0)[:2]
    return NewerVersion(
        f"command {op} of format {version} is not known to this version",
        todo="Run a newer chunkserver here: the replica goes on by itself",
    )
