"""Encode and apply the Raft commands for snapshots, clones and the facts and keys of volumes.

A chunk begins as one *ordinary file*. A snapshot freezes that file, and later writes go to sparse files on top of it.
All of these files are the chunk's *layers* (see `layer_table`).

The commands have these effects, which `wire.snapshots` and `wire.inventory` describe in detail:

- CUT takes and deletes the snapshots of a volume. Each such command is a *cut*, and a version number orders them.
- RELEASE ends the *hold* of a cut, which delays the replies to writes until all volumes of a group are cut.
- SURVEY lists the chunks that were written before the volume's first cut (see `Survey`).
- CLONE creates chunks that read from a snapshot of other chunks, and FLATTEN marks them to get their own copy.
- MOVE copies blocks into a lower layer, to merge layers after a snapshot is deleted or to flatten a clone.
- RETIRE discards the current contents of chunks after a rollback or a purge. Snapshots and clones keep theirs.
- FACTS and KEY_RECORDS store copies of a volume's description and of its wrapped encryption key, which the MDS needs
  for a restore of its metadata.

A *mask* is a set of a chunk's blocks as an integer, in which bit `b` stands for block `b`.
"""

from __future__ import annotations

from struct import Struct
from typing import Final, Protocol

import msgspec

from curve_storage.block.chunkserver.copyset import commands
from curve_storage.block.chunkserver.copyset.allocations import AllocationTable
from curve_storage.block.chunkserver.copyset.holds import WriteHolds
from curve_storage.block.chunkserver.copyset.layer_table import ChunkFiles, LayerTable, Move
from curve_storage.block.chunkserver.copyset.writer_table import DELETED, WriterTable
from curve_storage.block.chunkserver.disk.block_bitmap import ALL_BLOCKS, to_bitmap, to_mask
from curve_storage.consensus.api import Buffer
from curve_storage.errors import CurveError, PermissionDenied
from curve_storage.wire.inventory import FactsRequest, KeyRecordsRequest
from curve_storage.wire.snapshots import CloneRequest, CutRequest, ReleaseRequest, RetireRequest, VolumeRequest


class LayeredCopyset(ChunkFiles, Protocol):
    """The parts of a copyset that the Raft commands for snapshots, clones, volume descriptions and keys change."""

    layers: LayerTable
    writers: WriterTable
    allocations: AllocationTable
    holds: WriteHolds
    facts: dict[int, tuple[int, bytes]]
    key_records: dict[int, bytes]


class Survey(msgspec.Struct):
    """A Raft command in which the leader lists the chunks that a volume may have written before its first snapshot.

    The list decides where a chunk's first write after the snapshot goes. A listed chunk has data to preserve, so the
    write goes to a sparse layer. Any other chunk was empty, so the write creates its ordinary file. Until the list
    arrives, every chunk counts as listed.

    All replicas must decide alike. They cannot look at their own files, because each frees the file of an emptied chunk
    at its own checkpoint: one may still have a file that another has freed.
    """

    volume: int
    chunks: list[int]


Command = (
    CutRequest
    | ReleaseRequest
    | CloneRequest
    | RetireRequest
    | VolumeRequest
    | Survey
    | FactsRequest
    | KeyRecordsRequest
)

# The type of each command's MessagePack payload. MOVE has a binary header instead.
_TYPES: Final[dict[int, type[Command]]] = {
    commands.CUT: CutRequest,
    commands.RELEASE: ReleaseRequest,
    commands.CLONE: CloneRequest,
    commands.RETIRE: RetireRequest,
    commands.FLATTEN: VolumeRequest,
    commands.SURVEY: Survey,
    commands.FACTS: FactsRequest,
    commands.KEY_RECORDS: KeyRecordsRequest,
}
_CODES: Final = {kind: op for op, kind in _TYPES.items()}
# The header of MOVE after the usual prefix: the chunk, the source file, the target file, a bitmap of the blocks that
# move, and a bitmap of those that are in the payload. The other blocks become zeros in the target.
_MOVE: Final = Struct("<QQQ512s512s")
OPERATIONS: Final = frozenset({*_TYPES, commands.MOVE})


def encode(command: Command) -> tuple[bytes, bytes]:
    """Encode a request about snapshots, clones, volume descriptions or keys as a Raft command's header and payload.

    A `VolumeRequest` stands for FLATTEN.
    """
    return commands.PREFIX.pack(_CODES[type(command)], commands.VERSION), msgspec.msgpack.encode(command)


def move_header(move: Move) -> bytes:
    fields = _MOVE.pack(move.chunk, move.source, move.target, to_bitmap(move.blocks), to_bitmap(move.data))
    return commands.PREFIX.pack(commands.MOVE, commands.VERSION) + fields


def changed_blocks(op: int, header: bytes, payload: Buffer, chunk: int) -> int:
    """Return the mask of the blocks that a snapshot or clone command can overwrite or delete in a chunk's own file.

    A large write may store its data only in the chunk's ordinary file, and not in the log (see `external_payloads`). If
    that data is gone later, this mask tells whether the command explains the loss, or the file is damaged.
    """
    if op == commands.MOVE:
        # The target in the header is not binding. `LayerTable.move` determines it again, and may arrive at the ordinary
        # file if a snapshot has been deleted since the command was proposed.
        moved, _, _, blocks, _ = _MOVE.unpack_from(header, commands.PREFIX.size)
        return to_mask(blocks) if moved == chunk else 0
    if op == commands.RETIRE and chunk in msgspec.msgpack.decode(payload, type=RetireRequest).chunks:
        return ALL_BLOCKS
    return 0


def apply(copyset: LayeredCopyset, op: int, header: bytes, payload: memoryview) -> CurveError | None:
    """Apply a Raft command for snapshots, clones, volume descriptions or keys. Return the error if it is refused."""
    layers = copyset.layers
    if op == commands.MOVE:
        chunk, source, target, blocks, data = _MOVE.unpack_from(header, commands.PREFIX.size)
        layers.move(copyset, Move(chunk, source, target, to_mask(blocks), to_mask(data)), payload)
        return None
    command: Command = msgspec.msgpack.decode(payload, type=_TYPES[op])
    if isinstance(command, KeyRecordsRequest):
        for volume, record in command.records.items():
            if copyset.writers.epoch(volume) != DELETED:
                # A record begins with its version in big-endian form, so the greater one is the newer one, in whatever
                # order the requests arrive.
                copyset.key_records[volume] = max(record, copyset.key_records.get(volume, b""))
        return None
    volume = command.volume
    if copyset.writers.epoch(volume) == DELETED:
        # The fencing epoch DELETED is the tombstone of a deleted volume. A request that was delayed past the deletion
        # must not leave entries behind.
        return None
    if isinstance(command, FactsRequest):
        stored_version, _ = copyset.facts.get(volume, (0, b""))
        if command.version > stored_version:
            copyset.facts[volume] = command.version, command.facts
        return None
    # `cuts` is the table's own record of the volume's snapshots, which `layers.cut` updates in place.
    cuts = layers.track(volume)
    # A command whose condition is false is repeated or outdated, and does nothing.
    match command:
        case CutRequest() if command.version > cuts.version:
            if refusal := layers.cut(command):
                return refusal
            copyset.holds.set(volume, cuts.hold_ms)
        case ReleaseRequest() if command.version == cuts.version:
            cuts.hold_ms = 0
            copyset.holds.set(volume, 0)
        case CloneRequest():
            return _clone(copyset, command)
        case RetireRequest():
            for chunk in command.chunks:
                # A request can discard only the chunks that are allocated to its own volume.
                if copyset.allocations.permits(chunk, volume):
                    layers.discard(copyset, chunk, volume, ALL_BLOCKS)
        case VolumeRequest():
            # A `VolumeRequest` is the payload of FLATTEN.
            layers.flatten(volume)
        case Survey() if cuts.older_chunks is None:
            # Only the first list counts, because later writes have chosen their files by it.
            cuts.older_chunks = set(command.chunks)
    return None


def _clone(copyset: LayeredCopyset, request: CloneRequest) -> CurveError | None:
    """Apply a CLONE command, which also allocates the new chunks to the volume. Return the error if it is refused."""
    pairs = [(first + step, source + step) for first, count, source in request.ranges for step in range(count)]
    is_foreign = copyset.allocations.is_foreign
    for chunk, source in pairs:
        if is_foreign(chunk, request.volume) or is_foreign(source, request.source_volume):
            return PermissionDenied(
                f"cannot clone chunk {source} to chunk {chunk}: one of them is allocated to another volume",
                where=f"volume {request.volume}",
                todo="See the log of the MDS",
            )
    refusal = copyset.layers.clone(request, pairs)
    if refusal is None:
        copyset.allocations.add([(chunk, request.volume) for chunk, _ in pairs])
    return refusal
