"""Record which data a replica lacks, and decide which copies from other replicas it may use.

One rule applies to every read or repair that uses a peer:

    A copy of a block may be used only if the peer has applied the last change that this replica has made to the block.

A peer that has applied as much of the log as this replica satisfies the rule, and that is the default. Two kinds of
record extend it. Both say that certain blocks *have not changed* since some moment, and `on_changed` removes a block
from both when a log entry changes it:

- `PendingRepair` has the blocks that have not changed since a fetch began. Only they may be replaced with its reply.
- `DroppedBlocks` has the blocks that have not changed since the disk was full and this replica *dropped* them, because
  its peers had them. If the peers had reached entry 100 then, a peer at 100 will do even when this replica is at 500.

Without the second record, the replicas A, B and C could deadlock:

1. A's disk is full, so A drops some blocks at entry 100, when B and C have them.
2. B falls behind, and C is lost. B now has the only copy of those blocks.
3. B can catch up only through a Raft snapshot from A, which must contain the blocks. By the default rule, A could not
   fetch them from B until B had caught up.

The records describe the log, not the files. They stay true if a block is repaired, becomes corrupt or is marked as
bad, so none of those events has to update them. Forgetting a record is always safe.

A *deferred* write, which waits in memory for disk space, counts as a change once it is written or dropped. Until then,
a read applies the write on top of whichever copy it gets, and repairs skip the write's blocks.

A *bad* block is corrupt or absent, and a *missing* chunk has no file here. A *mask* is a set of a chunk's blocks as an
integer, in which bit `b` stands for block `b`.
"""

from pathlib import Path

from curve_storage.block.chunkserver.copyset.checkpoint import CopysetMeta
from curve_storage.block.chunkserver.disk.block_bitmap import ALL_BLOCKS, mask_of, pack, to_bitmap, to_mask, unpack
from curve_storage.block.chunkserver.disk.chunk_file import ChunkFile
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE


class DroppedBlocks:
    """The blocks of a chunk (`mask`) that have not changed after the log entry `index`.

    The index is 0 if the blocks were not dropped, but lost with their file. The default rule then applies to them.
    """

    __slots__ = ("index", "mask")

    def __init__(self, index: int, mask: int) -> None:
        self.index = index
        self.mask = mask


class PendingRepair:
    """The blocks of a chunk (`mask`) that have not changed since a peer was asked for them."""

    __slots__ = ("chunk", "mask")

    def __init__(self, chunk: int, mask: int) -> None:
        self.chunk = chunk
        self.mask = mask

    def is_current(self, block: int) -> bool:
        """Return whether the peer's copy of a block may still be used."""
        return bool(self.mask >> block & 1)


class MissingData:
    """What one replica must fetch from its peers.

    Attributes:
        chunks: The missing chunks. Metrics call them "hollow".
        in_closed_files: The chunks whose file is closed and has bad blocks.
    """

    def __init__(self) -> None:
        self.chunks: set[int] = set()
        self.in_closed_files: set[int] = set()
        self._dropped: dict[int, DroppedBlocks] = {}
        self._repairs: list[PendingRepair] = []
        # The log index of the newest unfinished Raft snapshot that has replaced a file, or 0.
        self._snapshot_index = 0

    # ---- Which copies may be used

    def required_peer_index(self, chunk: int, blocks: int, applied: int) -> int:
        """Return the log index that a peer must have applied to supply the mask `blocks` of a chunk.

        `applied` is this replica's index.
        """
        dropped = self._dropped.get(chunk)
        if dropped is not None and dropped.index and dropped.mask & blocks == blocks:
            return dropped.index
        # A file from a Raft snapshot has changes that this replica has not applied yet.
        return max(applied, self._snapshot_index)

    def begin_repair(self, chunk: int, blocks: int) -> PendingRepair:
        """Track changes to the mask `blocks` of a chunk until `end_repair`. Call this before asking a peer."""
        repair = PendingRepair(chunk, blocks)
        self._repairs.append(repair)
        return repair

    def end_repair(self, repair: PendingRepair) -> None:
        self._repairs.remove(repair)

    @property
    def is_tracking_changes(self) -> bool:
        """Whether there is any record. If not, calls of `on_changed` may be skipped."""
        return bool(self._dropped) or bool(self._repairs)

    def on_changed(self, chunk: int, offset: int, length: int) -> None:
        """Note that a log entry has changed a range of a chunk, which outdates all earlier copies of it."""
        dropped = self._dropped.get(chunk)
        if dropped is not None:
            dropped.mask &= ~mask_of(offset, length)
        for repair in self._repairs:
            if repair.chunk == chunk:
                repair.mask &= ~mask_of(offset, length)

    def on_dropped(self, chunk: int, offset: int, length: int, peer_index: int) -> None:
        """Note that the changes to a range of a chunk, up to the log entry `peer_index`, are stored only on peers."""
        self.on_changed(chunk, offset, length)
        # A chunk has one record, so the blocks that were dropped earlier also get the new index.
        self._dropped[chunk] = DroppedBlocks(peer_index, self.dropped_mask(chunk) | mask_of(offset, length))

    def on_deleted(self, chunk: int) -> None:
        self.on_changed(chunk, 0, CHUNK_SIZE)
        self._dropped.pop(chunk, None)
        self.chunks.discard(chunk)
        self.in_closed_files.discard(chunk)

    def on_replaced(self, chunk: int, snapshot_index: int) -> None:
        """Note that a complete file from an unfinished Raft snapshot has replaced the chunk's file."""
        self.on_deleted(chunk)
        self._snapshot_index = max(self._snapshot_index, snapshot_index)

    # ---- Queries

    def recorded_index(self, chunk: int) -> int:
        """Return the log index after which a chunk's dropped data has not changed, or 0 if there is none."""
        dropped = self._dropped.get(chunk)
        return 0 if dropped is None else dropped.index

    def dropped_mask(self, chunk: int) -> int:
        """Return the mask of a chunk's dropped or lost blocks. It may include blocks that were fetched recently."""
        dropped = self._dropped.get(chunk)
        return 0 if dropped is None else dropped.mask

    def dropped_blocks(self, chunk: ChunkFile) -> set[int]:
        """Return the blocks that were dropped for lack of space and have not been fetched back yet."""
        return unpack(to_bitmap(self._still_dropped(chunk))) if self.recorded_index(chunk.id) else set()

    def _still_dropped(self, chunk: ChunkFile) -> int:
        mask = self.dropped_mask(chunk.id)
        return mask & to_mask(pack(chunk.bad)) if mask else 0

    # ---- Checkpoints and closed files

    def load(self, meta: CopysetMeta, present: set[int]) -> None:
        """Reset the records to a checkpoint. `present` has the chunks of that checkpoint whose files were found."""
        for repair in self._repairs:
            repair.mask = 0
        self._snapshot_index = 0
        self.chunks = {*meta.chunks, *meta.missing_chunks} - present
        indexes = dict(zip(meta.missing_chunks, meta.since, strict=False))
        self._dropped = {chunk: DroppedBlocks(indexes.get(chunk, 0), ALL_BLOCKS) for chunk in self.chunks}
        self.in_closed_files = set()
        for chunk, index, bitmap in meta.incomplete_chunks:
            if chunk in present:
                self.in_closed_files.add(chunk)
                if mask := to_mask(bitmap):
                    self._dropped[chunk] = DroppedBlocks(index, mask)

    def describe_files(self, open_files: list[ChunkFile]) -> list[tuple[int, int, bytes]]:
        """Return (chunk ID, recorded index, bitmap of dropped blocks) for each open or closed file with bad blocks."""
        masks = [(chunk_id, self.dropped_mask(chunk_id)) for chunk_id in sorted(self.in_closed_files)]
        masks += [(chunk.id, self._still_dropped(chunk)) for chunk in open_files if chunk.bad]
        return [(chunk_id, self.recorded_index(chunk_id), to_bitmap(mask)) for chunk_id, mask in masks]

    def on_opened(self, chunk: int) -> None:
        self.in_closed_files.discard(chunk)

    def on_closed(self, chunk: ChunkFile) -> None:
        """Note that a synced file was closed, and forget the dropped blocks that it has got back."""
        if chunk.bad:
            self.in_closed_files.add(chunk.id)
        if mask := self._still_dropped(chunk):
            self._dropped[chunk.id].mask = mask
        else:
            self._dropped.pop(chunk.id, None)


def open_file(path: Path, group: int, chunk: int, dropped_mask: int) -> ChunkFile:
    """Open a chunk file, and check the blocks that it lacked when it was last synced.

    This waits for the disk, and is safe in a thread. May raise DiskFailed and the errors of `ChunkFile.open`.
    """
    file = ChunkFile.open(path, group, chunk)
    dropped = unpack(to_bitmap(dropped_mask))
    if dropped and file.is_blank:
        # A file without checksums looks blank if the disk has zeroed its header page. Trust the checkpoint instead.
        file.mark_bad(sorted(dropped))
    for block in dropped - file.bad:
        # The block was fetched after the checkpoint, but a power failure may have preserved its checksum without its
        # data.
        if file.find_bad_blocks(block * BLOCK_SIZE, file.read_blocking(block * BLOCK_SIZE, BLOCK_SIZE)):
            file.mark_bad([block])
    return file
