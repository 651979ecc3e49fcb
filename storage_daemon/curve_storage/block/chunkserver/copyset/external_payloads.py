"""Write large payloads for unwritten blocks straight to their chunk file, so that they reach the disk only once.

The *payload* is the data of a write's Raft log entry. If it is stored in this way, the write-ahead log (WAL) holds only
the command and the checksums of its blocks (see `consensus.payloads`), and applying the entry only puts those into the
chunk's checksum table. Until then the blocks read as zeros, so an entry that is fenced, repeated or truncated damages
nothing.

A *checkpoint* syncs the replica's files, and a restart *replays* the entries after it. A *mask* is a set of a chunk's
blocks as an integer, in which bit `b` stands for block `b`.

A snapshot freezes a chunk's ordinary file, and later writes go to a sparse *layer* file on top of it. Each snapshot
raises the volume's sequence number, `sn`, which every WRITE carries. A FILL writes blocks that are being restored from
a backup.

The chunk file is this replica's only copy of the payload. These rules protect it:

- The command, a WRITE or a restore's FILL, will go to the chunk's ordinary file unless it is refused. With snapshots,
  that holds for a chunk that is empty or whose file no snapshot sees. Other writes go to layers, and through the WAL.
- The blocks are unwritten, and have not been discarded since the last checkpoint. Suppose that entry 10 writes a block,
  entry 11 discards it, and entry 12 stores its payload there. After a power failure, the replay of entry 10 would
  overwrite that payload, on all replicas at once.
- No earlier entry that is still unapplied can change the blocks, because it would overwrite the payload when applied.
  Nor can one take a snapshot, which would send the write to another file.
- The blocks and the file stay reserved until the entry has taken effect, or else until a checkpoint has passed it. An
  entry that was truncated, or refused because its writer was fenced, may be in the log again after a crash.
- The file and its name are durable before the log record is written.

Later entries may overwrite or delete a payload. A replay then sets checksums that do not match, until it reaches those
entries. No request is served in between.
"""

import asyncio
from collections.abc import Sequence
from concurrent.futures import Executor
from pathlib import Path
from typing import NamedTuple, Protocol

from curve_storage.block.chunkserver.copyset import commands
from curve_storage.block.chunkserver.copyset.allocations import AllocationTable
from curve_storage.block.chunkserver.copyset.chunk_directory import ChunkDirectory, chunk_file_name
from curve_storage.block.chunkserver.copyset.commands import BlockRange
from curve_storage.block.chunkserver.copyset.deferred_writes import DeferredWrites
from curve_storage.block.chunkserver.copyset.entry_effects import changed_blocks, may_interfere
from curve_storage.block.chunkserver.copyset.layer_table import LayerTable
from curve_storage.block.chunkserver.disk.block_bitmap import extents, mask_of
from curve_storage.block.chunkserver.disk.chunk_file import DATA_START, FileHandle, block_checksums, read_blocking
from curve_storage.block.chunkserver.disk.payload_write import ChunkPayloadWrite
from curve_storage.consensus.api import Buffer
from curve_storage.consensus.entry import LogEntry
from curve_storage.consensus.payloads import LoadedPayload, reference_of
from curve_storage.errors import Corruption, CurveError
from curve_storage.replica_server.disk.errors import disk_failed
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, KiB

MIN_BYTES = 256 * KiB
"""The size from which a write bypasses the WAL. Below it, the additional sync costs more than writing twice."""


class Replica(Protocol):
    """The parts of a copyset replica that determine whether a write's data can bypass the WAL."""

    chunks: ChunkDirectory
    allocations: AllocationTable
    layers: LayerTable
    deferred: DeferredWrites

    async def try_repair(self, index: int, chunk_id: int, blocks: Sequence[int]) -> bool: ...


class _PlacedPayload(NamedTuple):
    """A range of a chunk file that has the payload of the log entry (`log_index`, `term`)."""

    log_index: int
    term: int
    offset: int
    length: int
    checksums: bytes


class _DiscardedRange(NamedTuple):
    """A range of a chunk that takes no payload until a checkpoint has passed `log_index`."""

    log_index: int
    offset: int
    length: int


class ExternalPayloads:
    """Writes the data of large writes straight to a replica's chunk files, bypassing the WAL, and keeps track of it.

    Such data is called an external payload. This class implements `consensus.payloads.PayloadStore`.

    Args:
        io: Runs blocking reads.
    """

    def __init__(self, replica: Replica, io: Executor) -> None:
        self.min_bytes = MIN_BYTES
        self._replica = replica
        self._io = io
        self.placed: dict[int, list[_PlacedPayload]] = {}
        """For each chunk, the payloads in its file whose entries have not taken effect."""
        # For each chunk, the ranges that were discarded after the last checkpoint.
        self._discarded: dict[int, list[_DiscardedRange]] = {}
        self.awaits_checkpoint = False
        """Whether a large range has been discarded, so that the replica should take its next checkpoint early.

        Until then, large writes to that range reach the disk twice.
        """

    # ---- Appending

    def place(self, entry: LogEntry, unapplied: Sequence[LogEntry]) -> ChunkPayloadWrite | None:
        """Reserve the place of an entry's payload in its chunk file, and return the write that stores it there.

        Return None if the rules in the module's docstring do not allow that. The payload then goes to the WAL.
        `unapplied` holds the earlier entries of the log that have not been applied yet.
        """
        target = commands.parse_written_range(entry.header)
        if target is None:
            return None
        replica = self._replica
        chunks = replica.chunks
        sn = replica.layers.sn_of(target.volume)
        if not (self._is_current(entry.header, target, sn) and self._goes_to_chunk_file(target)):
            return None
        if self._is_reserved(target):
            return None
        try:
            if not self._is_unwritten(target) or any(may_interfere(other, target, sn) for other in unapplied):
                return None
            # Pinning keeps the file from being recycled. A new chunk gets its file now, unless few are left.
            if not chunks.pin_file(target.chunk):
                return None
            write = ChunkPayloadWrite(chunks.path / chunk_file_name(target.chunk), target.offset, entry.payload)
        except CurveError, OSError:
            # Applying the entry deals with a full or failed disk.
            self._release_if_unused(target.chunk)
            return None
        # The write makes the names of all new files in the directory durable, so later ones need not do so again.
        write.sync_directory = chunks.has_unsynced_names
        chunks.has_unsynced_names = False
        self._add(entry, target, write.reference)
        return write

    def _is_current(self, header: bytes, target: BlockRange, sn: int) -> bool:
        """Return whether a command would write its whole range, and do so without taking a snapshot first.

        `sn` is the volume's present sequence number in this replica.
        """
        if commands.operation(header) == commands.WRITE:
            return commands.parse_chunk_meta(header).sn == sn
        # A FILL skips the blocks that are restored already.
        blocks = mask_of(target.offset, target.length)
        return self._replica.allocations.unrestored.get(target.chunk, 0) & blocks == blocks

    def _goes_to_chunk_file(self, target: BlockRange) -> bool:
        """Return whether a write, unless it is refused, goes to the chunk's own file without waiting for space."""
        replica = self._replica
        if not replica.allocations.permits(target.chunk, target.volume):
            return False
        if not replica.layers.writes_to_base(target.chunk, target.volume):
            return False
        # These two mean that the disk was full: earlier writes to the chunk wait in memory, or it has no file here.
        return target.chunk not in replica.deferred and target.chunk not in replica.chunks.missing_chunks

    def _is_reserved(self, target: BlockRange) -> bool:
        reservations: tuple[_PlacedPayload | _DiscardedRange, ...] = (
            *self.placed.get(target.chunk, ()),
            *self._discarded.get(target.chunk, ()),
        )
        return any(_overlaps(each.offset, each.length, target) for each in reservations)

    def _is_unwritten(self, target: BlockRange) -> bool:
        # For a closed file, this raises an OSError instead of waiting for the disk, and the payload goes to the WAL.
        chunk = self._replica.chunks.get(target.chunk, wait=False)
        return chunk is None or not chunk.written_mask & mask_of(target.offset, target.length)

    def may_destroy(self, other: LogEntry, entry: LogEntry) -> int:
        """Return the mask of the blocks of the payload of `entry` that the entry `other` can change.

        The Raft leader uses the mask in two ways:

        - If `load` reports a block as missing and no later entry can have changed it, the disk has lost the block.
        - If the mask is not empty, the leader does not append `other` until `entry` is committed. The mask is limited
          to the payload's blocks, so that writes to the rest of the chunk are not held up.
        """
        target = commands.parse_written_range(entry.header)
        return 0 if target is None else changed_blocks(other, target) & mask_of(target.offset, target.length)

    def recover(self, entries: Sequence[LogEntry]) -> None:
        """Reserve again the blocks and files of the log's entries with external payloads, after a restart."""
        chunks = self._replica.chunks
        for entry in entries:
            target = _target_of(entry)
            self._add(entry, target, reference_of(entry))
            chunks.pinned.add(target.chunk)
        # Only now is it known which of the files that the checkpoint does not list have payloads. The rest are freed.
        chunks.release_spare_files()

    def _add(self, entry: LogEntry, target: BlockRange, checksums: bytes) -> None:
        payload = _PlacedPayload(entry.index, entry.term, target.offset, target.length, checksums)
        self.placed.setdefault(target.chunk, []).append(payload)

    # ---- Applying

    def checksums(self, chunk: int, index: int, term: int) -> bytes:
        """Return the block checksums of a log entry whose data bypassed the WAL, or no bytes for any other entry."""
        for each in self.placed.get(chunk, ()):
            if each.log_index == index and each.term == term:
                return each.checksums
        return b""

    def check_placed(self, entry: LogEntry) -> None:
        if not self.checksums(_target_of(entry).chunk, entry.index, entry.term):
            raise Corruption(
                f"cannot apply entry {entry.index}: no chunk file is known to have its external payload",
                where=str(self._replica.chunks.path),
                todo="The replica must be rebuilt from its peers",
            )

    def on_applied(self, chunk: int, index: int, term: int) -> None:
        """Release the blocks that were reserved for a write that bypassed the WAL, because it has now been applied."""
        self.placed[chunk] = [each for each in self.placed[chunk] if (each.log_index, each.term) != (index, term)]
        self._release_if_unused(chunk)

    def on_discard(self, chunk: int, index: int, offset: int = 0, length: int = CHUNK_SIZE) -> None:
        """Make writes to a discarded range of a chunk use the WAL until a checkpoint covers the log index `index`.

        Otherwise, replaying an earlier write after a crash could overwrite the only copy of their data.
        """
        self._discarded.setdefault(chunk, []).append(_DiscardedRange(index, offset, length))
        self.awaits_checkpoint = self.awaits_checkpoint or length >= self.min_bytes

    def on_checkpoint(self, index: int) -> None:
        """Release the chunk ranges reserved for log entries up to `index`, which a checkpoint now covers.

        Those entries will never be replayed, so later writes to these ranges may bypass the WAL again.
        """
        self._discarded = {
            chunk: later
            for chunk, ranges in self._discarded.items()
            if (later := [each for each in ranges if each.log_index > index])
        }
        self.awaits_checkpoint = any(
            each.length >= self.min_bytes for ranges in self._discarded.values() for each in ranges
        )
        for chunk, ranges in list(self.placed.items()):
            self.placed[chunk] = [each for each in ranges if each.log_index > index]
            self._release_if_unused(chunk)

    def _release_if_unused(self, chunk: int) -> None:
        if not self.placed.get(chunk):
            self.placed.pop(chunk, None)
            self._replica.chunks.unpin_file(chunk)

    def reset(self) -> None:
        """Forget all chunk ranges reserved for log entries, when the replica loads a checkpoint or a Raft snapshot."""
        self.placed = {}
        self._discarded = {}
        self.awaits_checkpoint = False

    def on_removed(self) -> None:
        """Drop the reference to the removed replica, so that reference counting frees its tables.

        The garbage collector may never examine the replica again (see `system.collector_pauses`). Call this once, after
        the Raft group has stopped and the last checkpoint has ended. A `load` in progress can still finish.
        """
        del self._replica

    # ---- Sending

    async def load(self, entry: LogEntry) -> LoadedPayload:
        """Read an entry's payload back from its chunk file, to send it to a follower.

        Returns:
            The header, the payload, and the mask of the blocks that later entries have changed or that are corrupt. If
            there are any, the command is an incomplete one that omits them, and the follower must get them elsewhere.
        """
        target = _target_of(entry)
        expected = reference_of(entry)
        # The replica can be removed during the read.
        replica = self._replica
        path = replica.chunks.path / chunk_file_name(target.chunk)
        loop = asyncio.get_running_loop()
        data, wrong = await loop.run_in_executor(self._io, _read, path, target, expected)
        if wrong and await replica.try_repair(entry.index, target.chunk, wrong):
            data, wrong = await loop.run_in_executor(self._io, _read, path, target, expected)
        if not wrong:
            return LoadedPayload(entry.header, data, missing_parts=0)
        missing = sum(1 << block for block in wrong)
        view = memoryview(data)
        # The masks count blocks from the start of the chunk, but `data` starts at the first block of the write.
        intact_blocks = mask_of(target.offset, target.length) ^ missing
        intact = extents(intact_blocks >> (target.offset // BLOCK_SIZE))
        payload = b"".join([view[at : at + size] for at, size in intact])
        return LoadedPayload(commands.incomplete(entry.header, missing), payload, missing)


def _target_of(entry: LogEntry) -> BlockRange:
    """Return the range of an external entry. Raise NewerVersion if a newer version has placed another command."""
    target = commands.parse_written_range(entry.header)
    if target is None:
        raise commands.unknown_command_error(entry.header)
    return target


def _read(path: Path, target: BlockRange, expected: bytes) -> tuple[Buffer, list[int]]:
    """Read a write's range with blocking I/O. Return the data, and the blocks that lack the `expected` checksums."""
    first = target.offset // BLOCK_SIZE
    count = target.length // BLOCK_SIZE
    try:
        handle = FileHandle(path)
    except FileNotFoundError:
        return b"", list(range(first, first + count))
    except OSError as error:
        raise disk_failed(error, path) from error
    data = read_blocking(handle, path, DATA_START + target.offset, target.length)
    pairs = zip(memoryview(block_checksums(data)).cast("I"), memoryview(expected).cast("I"), strict=True)
    return data, [block for block, (found, wanted) in enumerate(pairs, first) if found != wanted]


def _overlaps(offset: int, length: int, write: BlockRange) -> bool:
    return offset < write.offset + write.length and write.offset < offset + length
