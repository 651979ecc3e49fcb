"""Encode and apply the Raft commands for snapshots and clones, and for the records that the MDS keeps in copysets.

A chunk begins as one *ordinary file*. A snapshot freezes that file, and later writes go to sparse files on top of it.
All of these files are the chunk's *layers*. The commands have these effects:

- CUT takes and deletes the snapshots of a volume. For a snapshot of a group of volumes, it also starts a *hold*, which
  delays the replies to the volume's writes until the whole group is cut. RELEASE ends the hold.
- SURVEY lists the chunks that were written before the volume's first cut (see `Survey`).
- CLONE creates chunks that read from a snapshot of other chunks, and FLATTEN marks them to get their own copy.
- MOVE copies blocks into a lower layer, to merge layers after a snapshot is deleted or to flatten a clone.
- RETIRE discards the current contents of chunks after a rollback or a purge. Snapshots and clones keep theirs.
- FACTS and KEY_RECORDS store copies of a volume's description and of its wrapped encryption key, which the MDS needs
  for a restore of its metadata.

While a volume is being restored from a backup, `allocations.unrestored` has the blocks of each ordinary file that still
wait for the backup's data. `mark_restored` takes blocks off that list, so that the restore does not overwrite them.

Any command can be repeated or arrive late, and then does nothing.
"""

from struct import Struct
from typing import Final, Protocol

import msgspec

from curve_storage.block.chunkserver.copyset import commands
from curve_storage.block.chunkserver.copyset.allocations import AllocationTable
from curve_storage.block.chunkserver.copyset.holds import WriteHolds
from curve_storage.block.chunkserver.copyset.layer_moves import Move
from curve_storage.block.chunkserver.copyset.layer_table import ChunkFiles, LayerTable
from curve_storage.block.chunkserver.copyset.volume_cuts import VolumeCuts
from curve_storage.block.chunkserver.copyset.writer_table import DELETED, WriterTable
from curve_storage.block.chunkserver.disk.block_bitmap import ALL_BLOCKS, to_bitmap, to_mask
from curve_storage.errors import CurveError, PermissionDenied
from curve_storage.wire.inventory import FactsRequest, KeyRecordsRequest
from curve_storage.wire.snapshots import CloneRequest, CutRequest, ReleaseRequest, RetireRequest, VolumeRequest


class Tables(Protocol):
    """The replicated tables of a copyset that these commands read and change."""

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


FlattenRequest = VolumeRequest
"""The payload of FLATTEN, which only names a volume."""

Command = (
    CutRequest
    | ReleaseRequest
    | CloneRequest
    | RetireRequest
    | FlattenRequest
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
    commands.FLATTEN: FlattenRequest,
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
    """Return the header and the payload of the Raft command for a request."""
    return commands.PREFIX.pack(_CODES[type(command)], commands.VERSION), msgspec.msgpack.encode(command)


def move_header(move: Move) -> bytes:
    fields = _MOVE.pack(move.chunk, move.source, move.target, to_bitmap(move.blocks), to_bitmap(move.data))
    return commands.PREFIX.pack(commands.MOVE, commands.VERSION) + fields


def parse_move(header: bytes) -> Move:
    chunk, source, target, blocks, data = _MOVE.unpack_from(header, commands.PREFIX.size)
    return Move(chunk, source, target, to_mask(blocks), to_mask(data))


def apply(tables: Tables, files: ChunkFiles, op: int, header: bytes, payload: memoryview) -> CurveError | None:
    """Apply one of `OPERATIONS`. Return the error if it is refused."""
    if op == commands.MOVE:
        move = parse_move(header)
        # Blocks that move into the ordinary file are newer than the backup's, so the restore must leave them alone.
        if move.chunk in tables.allocations.unrestored:
            tables.allocations.mark_restored(move.chunk, tables.layers.merges_into_base(move))
        tables.layers.move(files, move, payload)
        return None
    command: Command = msgspec.msgpack.decode(payload, type=_TYPES[op])
    if isinstance(command, KeyRecordsRequest):
        _store_key_records(tables, command)
        return None
    if _is_deleted(tables, command.volume):
        return None
    if isinstance(command, FactsRequest):
        _store_facts(tables, command)
        return None
    # All other commands add the volume to the layer table, if it is not there yet.
    snapshots = tables.layers.track(command.volume)
    match command:
        case CutRequest():
            return _cut(tables, snapshots, command)
        case ReleaseRequest():
            _release(tables, snapshots, command)
        case Survey():
            _store_survey(snapshots, command)
        case CloneRequest():
            return _clone(tables, command)
        case RetireRequest():
            _retire(tables, files, command)
        case FlattenRequest():
            tables.layers.flatten(command.volume)
    return None


def note_change(tables: Tables, chunk: int, volume: int, blocks: int) -> None:
    """Keep a restore from overwriting the blocks that a write or a discard is about to change.

    If the change goes to a layer instead, a snapshot or a clone still needs the backup's data below it.
    """
    if chunk in tables.allocations.unrestored and tables.layers.changes_base(chunk, volume):
        tables.allocations.mark_restored(chunk, blocks)


def _is_deleted(tables: Tables, volume: int) -> bool:
    """Return whether the volume was deleted. A request that arrives after that must not add it to the tables again."""
    return tables.writers.epoch(volume) == DELETED


def _store_key_records(tables: Tables, request: KeyRecordsRequest) -> None:
    for volume, record in request.records.items():
        if not _is_deleted(tables, volume):
            # A record begins with its version in big-endian form, so the greater one is the newer one.
            tables.key_records[volume] = max(record, tables.key_records.get(volume, b""))


def _store_facts(tables: Tables, request: FactsRequest) -> None:
    stored_version, _ = tables.facts.get(request.volume, (0, b""))
    if request.version > stored_version:
        tables.facts[request.volume] = request.version, request.facts


def _cut(tables: Tables, snapshots: VolumeCuts, request: CutRequest) -> CurveError | None:
    # The MDS numbers a volume's cuts, and `snapshots.version` is the number of the last one that was applied.
    if request.version <= snapshots.version:
        return None
    refusal = tables.layers.cut(request)
    if refusal is None:
        tables.holds.set(request.volume, request.hold_ms)
    return refusal


def _release(tables: Tables, snapshots: VolumeCuts, request: ReleaseRequest) -> None:
    # A late request must not end the hold of a newer cut.
    if request.version == snapshots.version:
        snapshots.hold_ms = 0
        tables.holds.set(request.volume, 0)


def _store_survey(snapshots: VolumeCuts, survey: Survey) -> None:
    # Only the first list counts, because later writes have chosen their files by it.
    if snapshots.older_chunks is None:
        snapshots.older_chunks = set(survey.chunks)


def _retire(tables: Tables, files: ChunkFiles, request: RetireRequest) -> None:
    for chunk in request.chunks:
        # A request can discard only the chunks that are allocated to its own volume.
        if tables.allocations.permits(chunk, request.volume):
            note_change(tables, chunk, request.volume, ALL_BLOCKS)
            tables.layers.discard(files, chunk, request.volume, ALL_BLOCKS)


def _clone(tables: Tables, request: CloneRequest) -> CurveError | None:
    """Apply a CLONE command, which also allocates the new chunks to the volume. Return the error if it is refused."""
    pairs = [(first + step, source + step) for first, count, source in request.ranges for step in range(count)]
    is_foreign = tables.allocations.is_foreign
    for chunk, source in pairs:
        if is_foreign(chunk, request.volume) or is_foreign(source, request.source_volume):
            return PermissionDenied(
                f"cannot clone chunk {source} to chunk {chunk}: one of them is allocated to another volume",
                where=f"volume {request.volume}",
                todo="See the log of the MDS",
            )
    refusal = tables.layers.clone(request, pairs)
    if refusal is None:
        tables.allocations.add([(chunk, request.volume) for chunk, _ in pairs])
        tables.writers.note_allocation(request.volume)
    return refusal
