"""Headers of the chunkserver's infrequent data-plane requests, which are encoded as MessagePack maps."""

import msgspec

from curve_storage.consensus.api import Buffer


class GroupMeta(msgspec.Struct):
    """The header of a GET_LEADER request, which asks a member which chunkserver leads a copyset."""

    group: int


class ChunkOfGroup(msgspec.Struct):
    """The header of a CHUNK_CHECKSUMS request, which asks for the checksums of one chunk."""

    group: int
    chunk: int


class FenceMeta(msgspec.Struct):
    """The header of a FENCE request, which rejects a volume's requests with an epoch below `epoch` from then on."""

    group: int
    volume: int
    epoch: int


class DeleteVolumeMeta(msgspec.Struct):
    """The header of a DELETE_VOLUME request, which lists the volume's chunks in this copyset."""

    group: int
    volume: int
    chunks: list[int]


class AllocateMeta(msgspec.Struct):
    """The header of the MDS's request that tells a copyset which chunks it has allocated to which volumes.

    `chunks` holds (chunk, volume) pairs. With `unrestored`, their contents are in a backup (see `wire.restores`).
    A higher `generation` supersedes earlier allocations of the same chunks (see `wire.inventory.SegmentPart`).
    """

    group: int
    chunks: list[tuple[int, int]]
    unrestored: bool = False
    generation: int = 0


def decode[StructT: msgspec.Struct](kind: type[StructT], meta: Buffer) -> StructT:
    return msgspec.msgpack.decode(meta, type=kind)
