"""Work out from a Raft log entry, without applying it, which blocks of a chunk's ordinary file it can change.

A large write may store its data only in that file, and not in the log (an *external payload*). Two questions about
other entries then arise, and `write` is always the range of that large write:

- Before the data is stored: can an earlier entry interfere with it? See `may_interfere`.
- If some of the data is gone later: does a later entry explain that, or is the file damaged? See `changed_blocks`.

A *mask* is a set of a chunk's blocks as an integer, in which bit `b` stands for block `b`.

WRITEV is a batch of writes, and a FILL writes blocks that are restored from a backup. The INCOMPLETE variant of a
command covers the same range, but its payload omits some blocks. Every write carries its volume's snapshot sequence
number, `sn`. A higher number than the present one takes a snapshot, after which writes go to other files (*layers*).
"""

from collections.abc import Collection
from typing import Final

import msgspec

from curve_storage.block.chunkserver.copyset import commands, layer_commands
from curve_storage.block.chunkserver.copyset.commands import BlockRange
from curve_storage.block.chunkserver.disk.block_bitmap import ALL_BLOCKS, mask_of
from curve_storage.consensus.entry import COMMAND, LogEntry
from curve_storage.consensus.payloads import EXTERNAL
from curve_storage.wire.snapshots import RetireRequest

_WRITES: Final = frozenset({commands.WRITE, commands.INCOMPLETE_WRITE, commands.DISCARD, commands.DELETE})
"""The commands whose header is a `ChunkMeta`."""
_FILLS: Final = frozenset({commands.FILL, commands.INCOMPLETE_FILL})
_HARMLESS: Final = frozenset(
    {commands.FENCE, commands.ALLOCATE, commands.ALLOCATE_UNRESTORED, commands.FACTS, commands.KEY_RECORDS}
)
"""The commands that never change a file or the way in which a write is applied."""


def may_interfere(entry: LogEntry, write: BlockRange, sn: int) -> bool:
    """Return whether an entry can change the blocks of a write, or the choice of the file to which the write goes.

    True is the safe answer, because it only sends the data to the log. Any command that is neither a write nor harmless
    therefore counts. A snapshot, for example, changes no block, but sends later writes to another file.

    Args:
        sn: The present snapshot sequence number of the write's volume.
    """
    if not _is_command(entry):
        return False
    op = commands.operation(entry.header)
    if op != commands.WRITEV and op not in _WRITES and op not in _FILLS:
        return op not in _HARMLESS
    if changed_blocks(entry, write) & mask_of(write.offset, write.length):
        return True
    return _brings_snapshot(entry.header, write.volume, sn)


def _brings_snapshot(header: bytes, volume: int, sn: int) -> bool:
    """Return whether a write carries a higher snapshot sequence number than `sn`, which freezes the volume's files."""
    op = commands.operation(header)
    if op in _FILLS:
        return False
    meta = commands.parse_vector(header)[0] if op == commands.WRITEV else commands.parse_chunk_meta(header)
    return meta.volume == volume and meta.sn > sn


def changed_blocks(entry: LogEntry, write: BlockRange) -> int:
    """Return the mask of the blocks that an entry can overwrite or delete in the file of the chunk `write.chunk`.

    When in doubt, the mask includes a block. That only makes the entry wait until the large write is committed. If the
    mask omitted a block that the entry does change, the change would be taken for damage, and a healthy replica would
    be reported as corrupt.
    """
    if not _is_command(entry):
        return 0
    op = commands.operation(entry.header)
    if op in _WRITES:
        other = commands.parse_chunk_meta(entry.header)
        if other.chunk != write.chunk:
            return 0
        return ALL_BLOCKS if op == commands.DELETE else mask_of(other.offset, other.length)
    if op == commands.WRITEV:
        blocks = 0
        _, writes = commands.parse_vector(entry.header)
        for chunk, _, offset, length in writes:
            if chunk == write.chunk:
                blocks |= mask_of(offset, length)
        return blocks
    if op in _FILLS:
        _, chunk, offset, length = commands.parse_fill(entry.header)
        return mask_of(offset, length) if chunk == write.chunk else 0
    if op == commands.DELETE_VOLUME:
        volume, chunks, _ = commands.parse_delete_volume(entry.header, entry.payload)
        return ALL_BLOCKS if volume == write.volume or write.chunk in chunks else 0
    if op == commands.MOVE:
        # This copies blocks between the files of a chunk with snapshots. Its target is chosen again when it is applied,
        # so it may be the ordinary file whatever the header says.
        move = layer_commands.parse_move(entry.header)
        return move.blocks if move.chunk == write.chunk else 0
    if op == commands.RETIRE:
        # This discards whole chunks after a rollback or a purge.
        return ALL_BLOCKS if write.chunk in msgspec.msgpack.decode(entry.payload, type=RetireRequest).chunks else 0
    if op in layer_commands.OPERATIONS or op in _HARMLESS:
        return 0
    # An unknown command may have changed any block, so no loss can be blamed on the disk.
    return ALL_BLOCKS


def writes_only_elsewhere(header: bytes, chunks: Collection[int]) -> bool:
    """Return whether a command is a write or a discard of other chunks, so that it changes no read of `chunks`.

    This is true even if one of `chunks` was cloned from the written chunk, because a clone reads from a snapshot.
    """
    op = commands.operation(header)
    if op in _WRITES:
        return commands.parse_chunk_meta(header).chunk not in chunks
    if op == commands.WRITEV:
        _, writes = commands.parse_vector(header)
        return not any(chunk in chunks for chunk, _, _, _ in writes)
    return op in _FILLS and commands.parse_fill(header).chunk not in chunks


def adds_no_data(header: bytes, chunk: int) -> bool:
    """Return whether a command certainly puts no data into a chunk."""
    op = commands.operation(header)
    if op == commands.MOVE:
        return layer_commands.parse_move(header).chunk != chunk
    return op in (commands.DISCARD, commands.DELETE) or writes_only_elsewhere(header, (chunk,))


def _is_command(entry: LogEntry) -> bool:
    """Return False for Raft's own entries, such as changes of membership."""
    return entry.kind in (COMMAND, EXTERNAL)
